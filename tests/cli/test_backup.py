"""`jjq backup` and `jjq restore`, as the guide uses them."""

import re
import shlex

import pytest

import jjq
from jjq.recovery import backup
from tests.support.cold import values


@pytest.mark.slow
@pytest.mark.embedded
def test_back_up_verify_and_restore(cli, tmp_path):
    copy = tmp_path / "backups" / "monday"
    with cli.open() as store:
        store.create_topic("t").push(b"saved")
        assert cli.json("backup", copy)["topics"] == 1
        store.topic("t").push(b"lost")
    assert cli.json("verify", "--store", copy)["records"] == 1
    cli.error("backup", cli.store, "--store", copy, code=2)
    cli.store.rename(tmp_path / "aside")
    cli.run("backup", cli.store, "--store", copy)
    with cli.open() as store:
        store.topic("t").push(b"new")
        assert values(store.topic("t")) == [b"saved", b"new"]
    cli.run("backup", copy)
    assert cli.json("verify", "--store", copy)["records"] == 2


@pytest.mark.embedded
def test_following_the_advice_brings_lost_records_back(cli, tmp_path):
    older, newer = tmp_path / "monday", tmp_path / "last night"
    with cli.open() as store:
        for value, copy in ((b"first", older), (b"second", newer)):
            store.create_topic("t", exist_ok=True).push(value)
            cli.run("backup", copy)
    cli.error("restore", older, code=2)
    cli.error("restore", cli.store, "--store", older, code=2)
    cli.store.rename(tmp_path / "aside")
    assert cli.json("restore", older)["topics"] == 1
    message = str(cli.error("backup", newer))
    advice = re.search("`jjq (.*?)`", message)[1].replace("NEW_DIRECTORY", str(tmp_path / "new"))
    cli.run(*shlex.split(advice))
    with jjq.open(tmp_path / "new") as store:
        assert values(store.topic("t")) == [b"first", b"second"]
    assert cli.json("backup", newer, "--check", re.search(r"--accept\S+", message)[0])["replaced"] == 0
    assert cli.json("verify", "--store", newer)["records"] == 1


def test_shared_store_is_refused_without_showing_its_password(tmp_path):
    with pytest.raises(jjq.InvalidArgument) as raised:
        backup(f"postgresql://app:secret@/events?host={tmp_path}", tmp_path / "copy")
    assert "secret" not in str(raised.value)
    assert not (tmp_path / "copy").exists()
