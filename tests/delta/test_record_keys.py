"""An export's first rows bring their record keys along, unless the caller chooses the metadata."""

import pytest

from tests.support.delta import copied, exported


@pytest.mark.parametrize("starts_empty", [False, True])
def test_first_rows_bring_their_keys(store, lake, starts_empty, caplog):
    topic = store.create_topic("t", schema={"id": int})
    if starts_empty:
        exported(store, lake)
    topic.push_many([{"id": 1}, {"id": 2}], keys=[None, "b"])
    exported(store, lake)
    topic.push({"id": 3}, key="c")
    assert exported(store, lake) == ("append", 1)
    assert {row["id"]: row["_key"] for row in copied(lake).to_pylist()} == {1: None, 2: b"b", 3: b"c"}
    assert not caplog.records


@pytest.mark.slow
def test_first_rows_of_a_replacement_bring_their_keys(store, lake):
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    topic = store.swap_topic(store.draft_topic("t", mode="overwrite"))
    exported(store, lake)
    topic.push({"id": 2}, key="b")
    exported(store, lake)
    assert copied(lake)["_key"].to_pylist() == [b"b"]


@pytest.mark.parametrize(("key", "metadata"), [(None, None), ("a", [])])
def test_copy_has_no_key_column_if_there_are_none_or_they_are_declined(store, lake, key, metadata):
    store.create_topic("t", schema={"id": int}).push({"id": 1}, key=key)
    exported(store, lake, metadata=metadata)
    exported(store, lake)
    assert "_key" not in copied(lake).column_names
