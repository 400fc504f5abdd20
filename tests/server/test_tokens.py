"""The token file: its contents and updates. It never contains a usable secret."""

import json
import re
import stat
import threading
from pathlib import Path

import pytest

from jjq.errors import InvalidArgument, InvalidName, StoreError
from jjq.server.auth.tokens import Token, TokenExists, TokenFile, TokenNotFound, hash_secret


@pytest.fixture
def file(tmp_path: Path) -> TokenFile:
    return TokenFile(tmp_path / "tokens.json")


def test_token_is_stored_as_a_hash_in_an_owner_only_file(file: TokenFile) -> None:
    secret, made = file.create("loader", write=("orders.*",))
    text = file.path.read_text()
    assert re.fullmatch(r"jjq_[\w-]{43}", secret)
    assert secret not in text
    assert secret[4:] not in text
    assert hash_secret(secret) in text
    assert stat.S_IMODE(file.path.stat().st_mode) == 0o600
    assert file.tokens() == [made]


def test_neither_the_token_nor_its_hash_is_shown(file: TokenFile) -> None:
    secret, made = file.create("loader", read=("*",))
    assert hash_secret(secret) not in repr(made)
    assert "hash" not in made.to_dict()
    assert "previous_hash" not in made.to_dict()


def test_no_two_tokens_are_alike(file: TokenFile) -> None:
    secrets = {file.create(f"t{i}", read=("*",))[0] for i in range(10)}
    assert len(secrets) == 10
    assert [each.name for each in file.tokens()] == sorted(f"t{i}" for i in range(10))


def test_rotated_token_keeps_its_rights_and_the_old_one_has_a_grace_period(tmp_path: Path) -> None:
    file = TokenFile(tmp_path / "tokens.json", clock=lambda: 1_000)
    old, made = file.create("loader", write=("a", "b"), records_per_s=7)
    new, rotated = file.rotate("loader", keep_us=500)
    assert new != old
    assert (rotated.hash, rotated.previous_hash, rotated.previous_until) == (hash_secret(new), hash_secret(old), 1_500)
    assert (rotated.write, rotated.records_per_s, rotated.created_at, rotated.rotated_at) == (
        ("a", "b"),
        7,
        1_000,
        1_000,
    )
    newest, again = file.rotate("loader")
    assert (again.hash, again.previous_hash) == (hash_secret(newest), None)
    assert made.previous_hash is None


def test_a_revoked_token_is_gone(file: TokenFile) -> None:
    file.create("a", read=("*",))
    file.create("b", read=("*",))
    assert file.revoke("a").name == "a"
    assert [each.name for each in file.tokens()] == ["b"]


def test_names_are_unique_and_an_unknown_name_lists_alternatives(file: TokenFile) -> None:
    file.create("loader", read=("*",))
    with pytest.raises(TokenExists):
        file.create("loader", read=("*",))
    for change in (file.rotate, file.revoke):
        with pytest.raises(TokenNotFound, match=r"'laoder'.*loader"):
            change("laoder")


@pytest.mark.parametrize(
    "rights", [{}, {"read": ("",)}, {"write": "orders"}, {"read": ("*",), "records_per_s": 0}, {"admin": (1,)}]
)
def test_token_with_no_rights_or_invalid_settings_is_refused(file: TokenFile, rights: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument):
        file.create("x", **rights)  # type: ignore[arg-type]
    assert file.tokens() == []


def test_token_name_follows_the_common_naming_rule(file: TokenFile) -> None:
    with pytest.raises(InvalidName):
        file.create("a b", read=("*",))


@pytest.mark.slow
def test_concurrent_changes_to_the_file_lose_nothing(file: TokenFile) -> None:
    def make(number: int) -> None:
        for each in range(10):
            TokenFile(file.path).create(f"t{number}-{each}", read=("*",))

    threads = [threading.Thread(target=make, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(file.tokens()) == 40
    assert [path.name for path in file.path.parent.iterdir()] == ["tokens.json"]


def test_a_change_is_seen_by_its_signature(file: TokenFile) -> None:
    assert file.signature() is None
    file.create("a", read=("*",))
    first = file.signature()
    assert first is not None
    file.rotate("a")
    assert file.signature() != first


@pytest.mark.parametrize(
    "text",
    [
        "", "[]", "{}", '{"version": 2, "tokens": []}', '{"version": 1}', '{"version": 1, "tokens": {}, "x": 1}x',
        '{"version": 1, "tokens": [{"name": "a"}]}', '{"version": 1, "tokens": [{"name": "a", "hash": "short"}]}',
        '{"version": 1, "tokens": [7]}',
    ],
)  # fmt: skip
def test_invalid_file_is_named_and_left_unchanged(file: TokenFile, text: str) -> None:
    file.path.write_text(text)
    for ask in (file.tokens, lambda: file.create("a", read=("*",))):
        with pytest.raises(InvalidArgument, match=r"tokens\.json"):
            ask()
    assert file.path.read_text() == text


def test_fields_of_a_later_version_are_ignored(file: TokenFile) -> None:
    file.create("a", read=("*",))
    body = json.loads(file.path.read_text())
    body["tokens"][0]["colour"] = "red"
    file.path.write_text(json.dumps(body))
    assert isinstance(file.tokens()[0], Token)


def test_missing_directory_is_named(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="nowhere"):
        TokenFile(tmp_path / "nowhere" / "tokens.json").create("a", read=("*",))
