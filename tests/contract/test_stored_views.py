"""The views that a store keeps for Spark."""

import pytest

import jjq

FIRST, SECOND = {"sql": "SELECT 'é\0%'"}, {"sql": "SELECT 2"}


def test_views_are_created_replaced_renamed_and_deleted(store):
    views = store.backend.views()
    assert [views.put("v", FIRST, mode) for mode in ("replace", "create", "create")] == [False, True, False]
    assert views.put("a.b", FIRST, "create_or_replace")
    assert views.put("a.b", SECOND, "replace")
    assert [views.rename("v", name) for name in ("a.b", "w")] == [False, True]
    assert {name: views.get(name) for name in views.names()} == {"a.b": SECOND, "w": FIRST}
    assert (views.delete("w"), views.delete("w"), views.get("w"), store.topics()) == (True, False, None, [])


def test_a_name_belongs_to_either_a_view_or_a_topic(store):
    views, draft = store.backend.views(), store.draft_topic("v")
    store.create_topic("t")
    views.put("v", FIRST, "create")
    assert (views.put("t", FIRST, "create_or_replace"), views.rename("v", "t")) == (False, False)
    for take in (
        lambda: store.create_topic("v", exist_ok=True),
        lambda: store.publish("v", b"x"),
        lambda: store.rename_topic("t", "v"),
        lambda: store.swap_topic(draft),
    ):
        with pytest.raises(jjq.InvalidName):
            take()
    with pytest.raises(jjq.InvalidArgument, match="Spark"):
        store.sql("FROM V")
    views.delete("v")
    assert store.swap_topic(draft).name == "v"
