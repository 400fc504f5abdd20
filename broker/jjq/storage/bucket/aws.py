"""Where S3 requests go. These functions only read settings, and make no request."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

_PUBLIC_REGION = re.compile(r"(af|ap|ca|cn|eu|il|me|mx|sa|us|us-gov)-[a-z]+-\d+")
_OTHER_HOSTS = ("use_fips_endpoint", "use_dualstack_endpoint")


def configured_endpoint() -> str | None:
    """The S3 endpoint that AWS's own tools would use instead of Amazon's. pyarrow's constructor ignores it."""
    profile, service = _profile()
    if _is_on("ignore_configured_endpoint_urls", profile):
        return None
    variables = map(os.getenv, ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"))
    found = next(filter(None, (*variables, service.get("endpoint_url"), profile.get("endpoint_url"))), None)
    return found and found.strip().rstrip("/")


def configured_region() -> str:
    """The region for which AWS's own tools would sign requests to a configured endpoint."""
    return os.getenv("AWS_REGION") or os.getenv("AWS_DEFAULT_REGION") or _profile()[0].get("region") or "us-east-1"


def endpoint_below(settings: Mapping[str, Any], directory: str) -> str | None:
    """An endpoint at which the subdirectories of `bucket/prefix` appear as buckets, or None if the host is unknown."""
    bucket, _, prefix = directory.partition("/")
    if endpoint := settings.get("endpoint_override"):
        scheme, _, host = endpoint.rstrip("/").rpartition("://")
        is_virtual = settings.get("force_virtual_addressing") and not re.match(r"\[|[\d.]+(:|/|$)", host)
    else:
        region = settings["region"]
        (profile, _) = _profile()
        is_special = "--" in bucket or any(_is_on(name, profile) for name in _OTHER_HOSTS)  # as are directory buckets
        if is_special or not _PUBLIC_REGION.fullmatch(region):
            return None
        scheme = ""
        host = f"s3.{region}.amazonaws.com" + ".cn" * region.startswith("cn-")
        is_virtual = True
    is_label = re.fullmatch(r"[a-z0-9-]+", bucket)  # a wildcard certificate covers no name with dots
    address = f"{bucket}.{host}" if is_virtual and is_label else f"{host}/{bucket}"
    return f"{scheme or settings.get('scheme', 'https')}://{address}/{quote(prefix)}".rstrip("/")


def _is_on(name: str, profile: Mapping[str, str]) -> bool:
    return (os.getenv(f"AWS_{name.upper()}") or profile.get(name, "")).lower() == "true"


def _profile() -> tuple[dict[str, str], dict[str, str]]:
    """The current profile in the shared config file, and the S3 settings of its `services` section."""
    import configparser

    config = configparser.RawConfigParser(strict=False, allow_no_value=True)
    try:
        config.read(os.path.expanduser(os.getenv("AWS_CONFIG_FILE") or "~/.aws/config"), encoding="utf-8")
    except configparser.Error as error:  # its text may quote a key
        raise OSError(f"the AWS config file is invalid ({type(error).__name__})") from None
    sections = {" ".join(name.split()): dict(config[name]) for name in config.sections()}
    name = os.getenv("AWS_PROFILE") or os.getenv("AWS_DEFAULT_PROFILE") or "default"
    profile = sections.get(f"profile {name}") or sections.get(name, {})
    nested = sections.get(f"services {profile.get('services')}", {}).get("s3") or ""
    return profile, dict(re.findall(r"\b(\w+)\s*=\s*(\S+)", nested))
