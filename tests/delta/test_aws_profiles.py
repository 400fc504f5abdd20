"""The commits that jjq writes itself use the AWS profile, as the other requests of an export do."""

import json
import os

import obstore.store
import pytest

from jjq.storage.bucket import aws
from jjq.store.delta.location import DeltaLocation
from tests.support.services import ACCESS_KEY, SECRET_KEY

KEYS = {"aws_access_key_id": ACCESS_KEY, "aws_secret_access_key": SECRET_KEY}


def use_profile(monkeypatch, folder, settings, variable="AWS_CONFIG_FILE", section="profile lake"):
    lines = [f"[{section}]", *map(" = ".join, settings.items())]
    (folder / "profiles").write_text("\n".join(lines))
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)
    for name in KEYS:
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setenv(variable, str(folder / "profiles"))
    monkeypatch.setenv("AWS_PROFILE", "lake")
    monkeypatch.setenv("PATH", str(folder))


@pytest.mark.slow
def test_commit_is_signed_with_the_keys_of_the_profile(minio, monkeypatch, tmp_path):
    location = DeltaLocation(minio.new_bucket().url)
    from_url = obstore.store.from_url

    def connect_with_keys(url, config, **options):
        assert KEYS.items() <= config.items()  # without keys, obstore would ask for the machine's role
        return from_url(url, config=config, **options)

    with monkeypatch.context() as patch:
        patch.setattr(obstore.store, "from_url", connect_with_keys)
        use_profile(patch, tmp_path, KEYS, "AWS_SHARED_CREDENTIALS_FILE", "lake")
        location.create_commit("commit", b"{}")
    assert location.open("commit").read() == b"{}"


def test_variables_take_precedence_over_the_profile(monkeypatch, tmp_path):
    use_profile(monkeypatch, tmp_path, KEYS)
    assert aws.profile_credentials() == KEYS
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "other")
    assert aws.profile_credentials() == {}


def test_profile_without_credentials_leaves_them_to_the_role(monkeypatch, tmp_path):
    use_profile(monkeypatch, tmp_path, {"region": "eu-west-1"})
    assert aws.profile_credentials() == {}


def test_profile_with_a_role_needs_the_aws_command(monkeypatch, tmp_path):
    use_profile(monkeypatch, tmp_path, KEYS | {"role_arn": "writer"})
    with pytest.raises(OSError, match="AWS_ACCESS_KEY_ID"):
        aws.profile_credentials()
    reply = json.dumps({"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "SessionToken": "c"})
    (tmp_path / "aws").write_text(f"#!/bin/sh\necho '{reply}'")
    (tmp_path / "aws").chmod(0o755)
    credentials = aws.profile_credentials()
    assert credentials == {"aws_access_key_id": "a", "aws_secret_access_key": "b", "aws_session_token": "c"}
