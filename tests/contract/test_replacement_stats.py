"""The first offsets of a replacement are not lost records."""


def test_replaced_records_do_not_count_as_dropped(store):
    store.create_topic("t", schema={"id": int}).push_many([{"id": 1}, {"id": 2}])
    store.overwrite_topic("t", [{"id": 3}])
    store.alter_topic("t", ephemeral=True)
    assert store.stats()["topics"][0]["dropped"] == 0
