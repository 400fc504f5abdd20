"""The corrections and replacements that a change feed cannot cross."""

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.readers.model import moment
from tests.support.continued_topics import rows
from tests.support.crossing_feeds import as_end, create, feed, starts


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


def raised_by(store, error, **options):
    """Returns the error that opening a feed raises, before any row is read."""
    with pytest.raises(error) as raised:
        store.topic("t").change_feed(**options)
    return raised.value


@pytest.mark.slow
def test_feed_names_history_and_a_later_version_if_a_replaced_topic_is_gone(store):
    create(store, *range(6))
    positions = starts(store)
    for number in range(5):
        store.delete_rows("t", f"n = {number}")
        if number == 1:
            store.erase_replaced("t")
    for start in (*positions, {"starting_version": 0}):
        error = raised_by(store, jjq.DataLoss, **start)
        assert "history" in error.message
        assert feed(store, starting_version=error.details["earliest_version"]) == "-2 -3 -4"
        assert feed(store, **start, on_data_loss="skip") == "+5"


@pytest.mark.slow
def test_accepted_loss_begins_with_the_topic_in_which_the_feed_ends(store):
    create(store, *range(6))
    start, *_ = starts(store)
    for number in range(4):
        store.delete_rows("t", f"n = {number}")
        if number == 1:
            store.erase_replaced("t")
    ends = map(as_end, starts(store))
    store.delete_rows("t", "n = 4")
    assert [feed(store, **start, **end, on_data_loss="skip") for end in ends] == ["+4 +5"] * 3
    raised_by(store, jjq.DataLoss, **start, **as_end(start), on_data_loss="skip")


@pytest.mark.embedded
def test_correction_without_bitmaps_is_a_loss(store):
    create(store, 1, 2)
    positions = starts(store)
    store.delete_rows("t", "n = 1")
    store.context.catalog.driver.run("drop_changed_blocks", durable=True, topic_id=store.topic("t").id)
    for start in positions:
        assert "history" in raised_by(store, jjq.DataLoss, **start).message


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    "schema",
    [{"n": int}, {"n": int, "label": str}, {"n": pa.int32(), "tag": str}, None],
    ids=["dropped", "renamed", "narrowed", "no schema"],
)
def test_feed_stops_at_a_lost_column(store, schema):
    create(store, 1, schema={"n": int, "tag": str})
    positions = starts(store)
    store.swap_topic(store.draft_topic("t", schema=schema))
    store.swap_topic(store.draft_topic("t", schema={"n": int, "tag": str})).push({"n": 2})
    for start in positions:
        raised_by(store, jjq.SchemaMismatch, **start, columns=["n"])
        assert feed(store, **start, on_data_loss="skip") == feed(store, "earliest") == "+2"


@pytest.mark.slow
@pytest.mark.parametrize("event", ["key", "former key", "compacted", "empty", "earlier empty", "later empty"])
def test_keys_compaction_and_emptying_stop_the_feed(store, event):
    settings = {"former key": {"key": "n"}, "compacted": {"cleanup_policy": "compact"}}.get(event, {})
    topic = store.create_topic("t", schema={"n": int}, **settings)
    topic.push({"n": 1}, **({"key": b"a"} if event == "compacted" else {}))
    positions = starts(store)
    if event == "earlier empty":
        topic.empty()
    if event == "key":
        store.alter_topic("t", key="n")
    else:
        topic = store.swap_topic(store.draft_topic("t", schema={"n": int}))
    if event in ("empty", "later empty"):
        topic.empty()
    if event == "empty":
        store.overwrite_topic("t", rows(2))
    for start in (*positions, {"starting_version": 0}):
        raised_by(store, jjq.DataLoss, **start)


def test_unread_records_that_were_trimmed_before_a_correction_are_a_loss(store):
    topic = create(store, 1)
    point, _, version = starts(store)
    topic.push_many(rows(2, 3, 4))
    topic.trim(2)
    store.delete_rows("t", "n = 4")
    for start in (point, version):
        raised_by(store, jjq.DataLoss, **start)
        assert feed(store, **start, on_data_loss="skip") == "+3 +4 -4"


@pytest.mark.slow
@pytest.mark.parametrize("is_before", [False, True])
def test_trim_of_rows_that_were_read_warns(store, caplog, is_before):
    topic = create(store, 1, 2, 3)
    positions = starts(store)
    if is_before:
        topic.trim(1)
    store.delete_rows("t", "n = 3")
    if not is_before:
        store.topic("t").trim(2)
    for start in positions:
        caplog.clear()
        assert feed(store, **start) == "-3"
        assert len(caplog.records) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_renamed", [False, True])
def test_start_from_another_table_with_the_name_is_a_loss_after_a_correction(store, is_renamed):
    store.create_topic("u", schema={"n": int}).push_many(rows(5, 6))
    create(store, 1)
    point, time, version = starts(store)
    store.delete_topic("t")
    if is_renamed:
        store.rename_topic("u", "t")
    else:
        create(store, 5, 6)
    later_time = moment()
    store.delete_rows("t", "n = 5")
    for start in (point, time, version) if is_renamed else (point, time):
        raised_by(store, jjq.DataLoss, **start)
    assert feed(store, later_time) == "-5"
    assert feed(store, starting_version=0) == "+5 +6 -5"


@pytest.mark.slow
def test_point_whose_records_a_restored_backup_lacks_is_a_loss(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = create(store, 1)
        kept_point = jjq.ReadPoint.of(topic)
        recovery.backup(store, tmp_path / "backup")
        topic.push({"n": 2})
        lost_point = jjq.ReadPoint.of(topic)
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        store.topic("t").push_many(rows(3, 4))
        store.delete_rows("t", "n = 1")
        raised_by(store, jjq.DataLoss, start=lost_point)
        assert feed(store, kept_point) == "+3 +4 -1"
