"""Where S3 requests go, and with which credentials. Only `profile_credentials` may cause a request."""

import json
import os
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote
lazy import configparser
lazy import subprocess

_PUBLIC_REGION = re.compile(r"(af|ap|ca|cn|eu|il|me|mx|sa|us|us-gov)-[a-z]+-\d+")
_OTHER_HOSTS = ("use_fips_endpoint", "use_dualstack_endpoint")
# The name of each credential in a profile, and in the output of the AWS CLI.
_CREDENTIALS = {
    "aws_access_key_id": "AccessKeyId",
    "aws_secret_access_key": "SecretAccessKey",
    "aws_session_token": "SessionToken",
}
_CREDENTIAL_SOURCES = {"role_arn", "sso_session", "sso_start_url", "login_session", "credential_process"}
_EXPORT_COMMAND = ("aws", "configure", "export-credentials", "--format", "process")
_EXPORT_TIMEOUT_S = 60


def configured_endpoint() -> str | None:
    """The S3 endpoint that AWS's own tools would use instead of Amazon's. pyarrow's constructor ignores it."""
    profile, service = _profile()
    if _is_on("ignore_configured_endpoint_urls", profile):
        return None
    variables = map(os.getenv, ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"))
    endpoint = next(filter(None, (*variables, service.get("endpoint_url"), profile.get("endpoint_url"))), None)
    return endpoint and endpoint.strip().rstrip("/")


def configured_region() -> str:
    """The region for which AWS's own tools would sign requests to a configured endpoint."""
    return os.getenv("AWS_REGION") or os.getenv("AWS_DEFAULT_REGION") or _profile()[0].get("region") or "us-east-1"


def endpoint_below(settings: Mapping[str, Any], directory: str) -> str | None:
    """Return an S3 endpoint URL that includes `directory`, so that its subdirectories can be addressed as buckets.

    `directory` has the form `bucket/prefix`. Return None if the bucket's host name cannot be derived.
    """
    bucket, _, prefix = directory.partition("/")
    if endpoint := settings.get("endpoint_override"):
        scheme, _, host = endpoint.rstrip("/").rpartition("://")
        # Virtual addressing puts the bucket in the host name, which is impossible if the host is an IP address.
        is_virtual = settings.get("force_virtual_addressing") and not re.match(r"\[|[\d.]+(:|/|$)", host)
    else:
        region = settings["region"]
        (profile, _) = _profile()
        # Directory buckets, whose names have "--", and the FIPS and dual-stack endpoints have other hosts.
        is_special = "--" in bucket or any(_is_on(name, profile) for name in _OTHER_HOSTS)
        if is_special or not _PUBLIC_REGION.fullmatch(region):
            return None
        scheme = ""
        host = f"s3.{region}.amazonaws.com" + ".cn" * region.startswith("cn-")
        is_virtual = True
    is_label = re.fullmatch(r"[a-z0-9-]+", bucket)  # a wildcard certificate covers no name with dots
    address = f"{bucket}.{host}" if is_virtual and is_label else f"{host}/{bucket}"
    return f"{scheme or settings.get('scheme', 'https')}://{address}/{quote(prefix)}".rstrip("/")


def profile_credentials() -> dict[str, str]:
    """Return the current profile's credentials, unless the environment has keys. Raises OSError."""
    if os.getenv("AWS_ACCESS_KEY_ID"):
        return {}
    profile, _ = _profile()
    sections = _read_sections("credentials", os.getenv("AWS_SHARED_CREDENTIALS_FILE"))
    profile |= sections.get(_profile_name(), {})
    if profile.keys() & _CREDENTIAL_SOURCES:
        return _export_credentials()
    return {name: profile[name] for name in _CREDENTIALS if profile.get(name)}


def _export_credentials() -> dict[str, str]:
    """Ask the AWS CLI for temporary credentials, such as those of a role or single sign-on."""
    try:
        output = subprocess.check_output(_EXPORT_COMMAND, stdin=subprocess.DEVNULL, timeout=_EXPORT_TIMEOUT_S)
        credentials = json.loads(output)
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        raise OSError(
            f"cannot get the credentials of the AWS profile {_profile_name()!r} ({error}); install version 2 of the "
            "AWS CLI and sign in, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from None
    return {name: credentials[cli_name] for name, cli_name in _CREDENTIALS.items() if credentials.get(cli_name)}


def _is_on(name: str, profile: Mapping[str, str]) -> bool:
    return (os.getenv(f"AWS_{name.upper()}") or profile.get(name, "")).lower() == "true"


def _profile() -> tuple[dict[str, str], dict[str, str]]:
    """The current profile in the shared config file, and the S3 settings of its `services` section."""
    sections = _read_sections("config", os.getenv("AWS_CONFIG_FILE"))
    name = _profile_name()
    profile = sections.get(f"profile {name}") or sections.get(name, {})
    s3_settings = sections.get(f"services {profile.get('services')}", {}).get("s3") or ""
    return profile, dict(re.findall(r"\b(\w+)\s*=\s*(\S+)", s3_settings))


def _profile_name() -> str:
    return os.getenv("AWS_PROFILE") or os.getenv("AWS_DEFAULT_PROFILE") or "default"


def _read_sections(file_name: str, configured_path: str | None) -> dict[str, dict[str, str]]:
    config = configparser.RawConfigParser(strict=False, allow_no_value=True)
    try:
        config.read(os.path.expanduser(configured_path or f"~/.aws/{file_name}"), encoding="utf-8")
    except configparser.Error as error:  # its text may quote a key
        raise OSError(f"the AWS {file_name} file is invalid ({type(error).__name__})") from None
    return {" ".join(name.split()): dict(config[name]) for name in config.sections()}
