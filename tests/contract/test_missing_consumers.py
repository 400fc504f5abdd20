"""A name in `retention_waits` holds all records back until a consumer has had it."""

import pytest

from tests.support.kafka import until


def create(store, name="t", waits=("billing",)):
    topic = store.create_topic(
        name, schema={"n": int}, segment_rows=1, sync="none", retention="1 us", retention_waits=waits
    )
    push(topic)
    return topic


def push(topic):
    for n in range(3):
        topic.push({"n": n})


def count_after_maintenance(store, name="t"):
    assert store.maintain().errors == []
    return store.topic(name).count()


def missing(store):
    return [reader["id"] for reader in store.stats()["readers"] if reader["state"] == "missing"]


def add_and_delete_subscriber(store):
    store.create_subscriber("t", "billing").close()
    store.delete_subscriber("billing")


def test_mistyped_name_holds_the_records_until_it_is_corrected(store):
    create(store, waits=["biling"])
    with store.create_subscriber("t", "billing", start="earliest") as subscriber:
        report = store.maintain()
        assert (report.expired, len(report.waiting)) == (0, 1)
        (reader,) = [reader for reader in store.stats("t")["readers"] if reader["problems"]]
        assert (reader["kind"], reader["name"], reader["lag"]) == ("consumer", "biling", 3)
        assert [problem["code"] for problem in reader["problems"]] == ["missing"]
        store.alter_topic("t", retention_waits=["billing"])
        assert missing(store) == []
        assert [record.value["n"] for record in subscriber.poll(5)] == [0, 1, 2]
        subscriber.commit()
    assert count_after_maintenance(store) == 0


CONSUMERS = {
    "subscriber": (
        lambda store: store.create_subscriber("t", "billing", start="earliest").close(),
        lambda store: store.delete_subscriber("billing"),
    ),
    "channel": (
        lambda store: store.channel("t", "billing", create=True, start="earliest").close(),
        lambda store: store.delete_channel("t", "billing"),
    ),
    "group": (
        lambda store: store.reset_group("billing", "earliest", topic="t", create=True),
        lambda store: store.delete_group("billing"),
    ),
    "group in one topic": (
        lambda store: store.reset_group("billing", "earliest", topic="t", create=True),
        lambda store: store.delete_group("billing", topic="t"),
    ),
}


@pytest.mark.slow
@pytest.mark.always_on("shared")
@pytest.mark.parametrize("kind", CONSUMERS)
def test_deleting_the_consumer_releases_the_records(store, kind):
    add_consumer, delete_consumer = CONSUMERS[kind]
    create(store)
    create(store, "other")
    add_consumer(store)
    assert missing(store) == ["other/billing"]
    delete_consumer(store)
    assert missing(store) == ["other/billing"]
    assert count_after_maintenance(store) == 0
    assert store.topic("other").count() == 3


@pytest.mark.embedded
def test_name_of_a_pipe_is_released_by_its_deletion(store):
    store.create_topic("t", retention_waits=["billing"])
    store.create_pipe("t", "rows", name="billing", schema={"n": int})
    assert missing(store) == []
    store.delete_pipe("billing")
    assert missing(store) == []


@pytest.mark.embedded
def test_only_deleted_offsets_release_the_name_of_a_group(store):
    groups = store.context.catalog.groups
    create(store)
    store.create_topic("other")
    store.reset_group("billing", "earliest", topic="other", create=True)
    assert groups.expire(age_us=-(10**6)) == ["billing"]
    assert missing(store) == ["t/billing"]
    store.reset_group("billing", "earliest", topic="t", create=True)
    assert groups.expire(age_us=-(10**6)) == []
    groups.drop_offsets("billing", [("t", 0)])
    assert missing(store) == []


@pytest.mark.slow
def test_missing_consumer_holds_the_history_of_a_keyed_topic(store):
    topic = store.create_topic(
        "t", schema={"n": int}, key="n", history="1 ms", segment_rows=1, sync="none", retention_waits=["billing"]
    )
    push(topic)
    until(lambda: store.maintain().waiting)
    assert topic.offsets()[0].start == 0
    add_and_delete_subscriber(store)
    until(lambda: store.maintain().expired)


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("is_released", [False, True])
def test_corrections_replacements_and_renames_change_nothing(store, is_released):
    create(store)
    if is_released:
        add_and_delete_subscriber(store)
    store.delete_rows("t", "n = 0")
    store.overwrite_topic("t", [{"n": 7}])
    store.revert_topic("t")
    store.erase_replaced("t")
    push(store.rename_topic("t", "u"))
    assert missing(store) == ([] if is_released else ["u/billing"])
    assert count_after_maintenance(store, "u") == (0 if is_released else 5)


@pytest.mark.embedded
def test_name_that_is_added_again_holds_the_records_again(store):
    create(store)
    add_and_delete_subscriber(store)
    store.alter_topic("t", retention_waits=["billing", "audit"])
    assert missing(store) == ["t/audit"]
    store.alter_topic("t", retention_waits=False)
    add_and_delete_subscriber(store)
    store.alter_topic("t", retention_waits=["billing"])
    assert missing(store) == ["t/billing"]
    assert count_after_maintenance(store) == 3


@pytest.mark.embedded
def test_recreated_topic_waits_again(store):
    create(store)
    add_and_delete_subscriber(store)
    store.delete_topic("t")
    create(store)
    assert count_after_maintenance(store) == 3
