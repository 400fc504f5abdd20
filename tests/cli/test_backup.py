"""`jjq backup`, as the guide uses it."""

import pytest

import jjq
from jjq.recovery import backup
from tests.support.cold import values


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


def test_shared_store_is_refused_without_showing_its_password(tmp_path):
    with pytest.raises(jjq.InvalidArgument) as raised:
        backup(f"postgresql://app:secret@/events?host={tmp_path}", tmp_path / "copy")
    assert "secret" not in str(raised.value)
    assert not (tmp_path / "copy").exists()
