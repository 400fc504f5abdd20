"""Repairs and restored backups keep the positions of readers, also if their topic was corrected since."""

import json

import pytest

import jjq
from jjq import recovery
from tests.support.continued_topics import create, rows, stored, taken


def repair(path, pattern="catalog.db*"):
    for file in path.glob(pattern):
        file.unlink()
    return recovery.repair(path).notes


def test_the_offsets_survive_a_repair_without_a_backup(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        create(store)
        store.overwrite_topic("t", rows(0, 1))
    repair(tmp_path, "catalog*.db*")
    with jjq.open(tmp_path, maintenance=False) as store:
        store.delete_rows("t", "n = 0")
        assert stored(store) == [(5, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("erases", [False, True])
def test_consumers_move_to_the_successor(tmp_path, erases):
    with jjq.open(tmp_path, maintenance=False) as store:
        create(store).push_file(b"photo", {"n": 4})
        subscriber, channel = store.create_subscriber("t", "s", start=1), store.channel("t", "c", create=True, start=1)
        store.reset_group("g", 1, topic="t", create=True)
        held = channel.receive(4)
        assert store.maintain().backup
        subscriber.seek("latest")
        channel.ack_many(held)
        store.reset_group("g", "latest")
        for n in (2, 0):
            store.delete_rows("t", f"n = {n}")
        if erases:
            store.erase_replaced("t")
    assert not [note for note in repair(tmp_path) if "not restored" in note]
    with jjq.open(tmp_path, maintenance=False) as store:
        unread, records = [(2, 1), (3, 3), (4, 4)], store.subscriber("s").poll(9)
        assert taken(records) == taken(delivery.record for delivery in store.channel("t", "c").receive(9)) == unread
        assert [at.position for at in store.group("g").partitions] == [2]
        store.erase_replaced("t")
        store.maintain(grace_us=0)
        with store.open_object(records[-1]) as file:
            assert file.read() == b"photo"


@pytest.mark.slow
def test_a_pipe_moves_to_the_successors_of_its_topics(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("raw").push_many(map(json.dumps, rows(0, 1, 2)))
        store.create_pipe("raw", "t", name="p")
        store.run_pipes()
        assert store.maintain().backup
        store.delete_rows("raw", "_offset = 0")
        store.delete_rows("t", "n = 0")
    repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        store.topic("raw").push('{"n": 3}')
        store.resume_pipe("p")
        store.run_pipes()
        assert [n for _, n in stored(store)] == [1, 2, 3]


def test_consumers_that_cannot_move_are_reported(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        create(store)
        store.create_subscriber("t", "s").close()
        assert store.maintain().backup
        store.delete_subscriber("s")
        store.overwrite_topic("t", rows(1))
        store.erase_replaced("t")
    assert len([note for note in repair(tmp_path) if note.startswith("subscriber 's'")]) == 1
    with jjq.open(tmp_path, maintenance=False) as store:
        assert store.subscribers() == []


@pytest.mark.timeout(60)
def test_pop_and_peek_return_after_a_restore(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        create(store)
        store.create_subscriber("t", "s", start="latest").close()
        recovery.backup(store, tmp_path / "backup")
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        subscriber = store.subscriber("s")
        assert subscriber.peek() is subscriber.pop() is None
        store.topic("t").push({"n": 4})
        assert taken([subscriber.peek(), subscriber.pop()]) == [(4, 4)] * 2
        assert subscriber.pop() is None
