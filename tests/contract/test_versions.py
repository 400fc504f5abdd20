"""Each commit, correction and replacement records a version, which is read or restored completely or not at all."""

from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import jjq
from tests.readers.model import moment
from tests.support.old_settings import allowing_keyed_retention
from tests.support.versions import create, history, ids, rows, staged
from tests.support.write_plans import load


@pytest.mark.slow
def test_versions_continue_across_corrections_and_renames(store):
    create(store).push_many(rows(1, 2), partition=1)
    for _ in range(2):
        store.commit(staged(store, 3, partition=0), "loader", 1)
    store.overwrite_topic("t", rows(4), "day = 4")
    store.delete_rows("t", "id = 1")
    store.overwrite_topic("t", rows(2, 2), "day = 2").push_many(rows(5))
    store.alter_topic("t", add_columns={"note": str})
    store.alter_topic("t", segment_rows=1000)
    store.rename_topic("t", "u")
    topic = store.restore_topic("u", version=2)
    assert history(topic) == [
        ("create", 0, 0, []),
        ("push", 2, 0, [1, 2]),
        ("append", 1, 0, [1, 2, 3]),
        ("load", 1, 0, [1, 2, 3, 4]),
        ("delete", 0, 1, [2, 3, 4]),
        ("overwrite", 2, 1, [2, 2, 3, 4]),
        ("push", 1, 0, [2, 2, 3, 4, 5]),
        ("alter", 0, 0, [2, 2, 3, 4, 5]),
        ("rename", 0, 0, [2, 2, 3, 4, 5]),
        ("restore", 3, 5, [1, 2, 3]),
    ]
    assert [(version.version, version.writer) for version in topic.versions(2, up_to=2)] == [(2, "loader"), (1, None)]
    assert topic.read(version=3, where="id > 3", columns=[], metadata=["_topic"]).read_all().to_pylist() == [
        {"_topic": "u"}
    ]
    assert (len(topic.to_pandas(version=1)), topic.scan_polars(version=4).collect().height) == (2, 3)


@pytest.mark.slow
def test_keyed_table_is_read_and_restored_by_version_or_by_its_time(store):
    topic = create(store, key="id")
    topic.push_many(rows(1, 2))
    store.delete_rows("t", "id = 1")
    store.commit(staged(store, 3))
    store.restore_topic("t", version=1)
    topic = store.swap_topic(store.draft_topic("t", mode="overwrite"))
    assert history(topic)[1:] == [
        ("push", 2, None, [1, 2]),
        ("delete", 0, 1, [2]),
        ("append", 1, None, [2, 3]),
        ("restore", 1, 1, [1, 2]),
        ("overwrite", 0, None, []),
    ]
    for version in topic.versions():
        end = pa.scalar(version.timestamp + 1, pa.timestamp("us", "UTC")).as_py()
        assert ids(topic, end=end) == ids(topic, version=version.version)


def test_version_includes_the_pushes_to_partitions_that_its_commit_skips(store):
    topic = create(store)
    for n in (1, 3):
        topic.push_many(rows(n), partition=1)
        store.commit(staged(store, n + 1, partition=0))
    assert [found for *_, found in history(topic)] == [list(range(1, n + 1)) for n in range(5)]


@pytest.mark.slow
def test_simultaneous_commits_get_one_version_each(store):
    topic = create(store, properties={"origin": "é \\u0000"})
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(store.commit, [staged(store, n, partition=n % 2) for n in range(6)]))
    for n in (6, 7):
        topic.push_table(pa.table({"id": [n], f"new{n}": [n]}), merge_schema=True)
    assert [(name, len(found)) for name, _, _, found in history(topic)[1:]] == [("append", n) for n in range(1, 9)]


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["trim", "empty", "erase"])
def test_version_whose_records_are_gone_is_refused(store, removal):
    topic = create(store)
    store.commit(staged(store, 1, 2, partition=0))
    if removal == "erase":
        topic = store.overwrite_topic("t", rows(2))
        store.erase_replaced("t")
    else:
        topic.empty() if removal == "empty" else topic.trim({0: 1})
    remaining = ids(topic)
    store.commit(staged(store, 3))
    assert [version.readable for version in topic.versions(3)] == [True, True, False]
    for call in (lambda: topic.read(version=1), lambda: store.restore_topic("t", version=1)):
        with pytest.raises(jjq.DataLoss):
            call()
    assert ids(store.restore_topic("t", version=2)) == remaining


def test_invalid_versions_and_labels_are_refused(store):
    topic = create(store)
    for given in (
        {"version": 1},
        {"version": -1},
        {"version": "0"},
        {"version": False},
        {"end": 0},
        {"on_data_loss": "skip"},
    ):
        with pytest.raises(jjq.InvalidArgument):
            topic.read(**{"version": 0} | given)
    for given in ({}, {"time": 0}, {"time": "-1 ms", "version": 0}, {"version": 2**63 - 1}):
        with pytest.raises(jjq.InvalidArgument):
            store.restore_topic("t", **given)
    with pytest.raises(jjq.InvalidArgument):
        store.commit([], change=("id = 7", 1))


def test_revert_of_a_load_keeps_a_push_from_before_its_commit(store):
    topic = create(store)
    commit = load(store, 2, (2, 2))
    topic.push_many(rows(1), partition=1)
    commit()
    assert ids(store.revert_topic("t")) == [1]


@pytest.mark.slow
def test_restore_to_offsets_of_a_replaced_topic_is_refused_or_warned_of(store, caplog):
    create(store).push_many(rows(1, 2, 3), partition=0)
    store.overwrite_topic("t", [row | {"_partition": 0} for row in rows(2, 3)])
    store.topic("t").push_many(rows(7, 8, 9), partition=0)
    with pytest.raises(jjq.InvalidArgument) as refused:
        store.restore_topic("t", {0: 3, 1: 0})
    assert ids(store.restore_topic("t", {0: 7})) == [2, 3, 7, 8]
    assert "offsets from before" in caplog.text
    assert ids(store.restore_topic("t", version=refused.value.details["version"])) == [1, 2, 3]


@pytest.mark.slow
def test_time_travel_after_a_revert_reads_the_topic_of_that_time(store):
    create(store, key="id").push_many(rows(1))
    first = moment()
    store.swap_topic(store.draft_topic("t", mode="overwrite")).push_many(rows(2))
    second = moment()
    topic = store.revert_topic("t", force=True)
    assert [ids(topic, end=time) for time in (first, second, moment())] == [[1], [2], [1]]
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        topic.table(second)


def test_following_subscriber_moves_to_the_end_of_a_replacement(store):
    topic = create(store)
    store.create_subscriber("t", "s")
    topic.set_following("s", True)
    topic = store.overwrite_topic("t", rows(1))
    topic.push_many(rows(2))
    assert store.subscriber("s").pop().value["id"] == 2
    topic.set_following("s", False)
    with pytest.raises(jjq.TopicInUse):
        store.overwrite_topic("t", rows(3))


def test_last_records_of_a_version_count_from_its_own_end(store):
    topic = create(store)
    store.commit(staged(store, 1, 2, 3, partition=0))
    topic.push_many(rows(4), partition=0)
    assert [ids(topic, version=1, start=start) for start in (-2, {0: -1}, -9)] == [[2, 3], [3], [1, 2, 3]]


def test_emptying_does_not_count_the_rows_of_an_earlier_trim(store):
    topic = create(store)
    store.commit(staged(store, 1, 2, 3, partition=0))
    topic.trim({0: 2})
    topic.empty()
    assert [(version.operation, version.rows_removed) for version in topic.versions(2)] == [("empty", 1), ("trim", 2)]


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_sql_reads_the_version_of_its_call_after_replacements(store, key):
    create(store, key=key).push_many(rows(1, 2))
    whole = store.sql("FROM t")
    queries = [store.sql(f"SELECT {text}") for text in ("count(*) FROM t", "sum(id) FROM t", "id FROM t WHERE day < 2")]
    for _ in range(2):
        store.swap_topic(store.draft_topic("t", mode="overwrite")).push_many(rows(7))
    assert [query.fetchall() for query in queries] == [[(2,)], [(3,)], [(1,)]]
    with pytest.raises(jjq.CommitConflict):
        store.overwrite_topic("t", whole)


@pytest.mark.embedded
def test_sql_starts_again_if_a_swap_interrupts_its_binding(store, monkeypatch):
    create(store).push_many(rows(1))
    offsets, pending = jjq.Store.offsets, [rows(2)]

    def offsets_then_swap(*arguments):
        found = offsets(*arguments)
        if pending:
            store.overwrite_topic("t", pending.pop())
        return found

    monkeypatch.setattr(jjq.Store, "offsets", offsets_then_swap)
    assert store.sql("SELECT id FROM t").fetchall() == [(2,)]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "options", [{}, {"where": "id > 0"}, {"start": "-1 day"}, {"start": -1, "on_data_loss": "skip"}], ids=str
)
def test_read_finishes_if_a_swap_interrupts_its_planning(store, monkeypatch, options):
    topic = create(store)
    topic.push_many(rows(0, 1), partition=0)
    topic.trim({0: 1})
    select, drafts = jjq.Topic.select, [store.draft_topic("t", mode="overwrite")]

    def swap_then_select(*arguments):
        if drafts:
            store.swap_topic(drafts.pop())
        return select(*arguments)

    monkeypatch.setattr(jjq.Topic, "select", swap_then_select)
    assert topic.read(**options).read_all()["id"].to_pylist() == [1]
    with pytest.raises(jjq.TopicDeleted):
        topic.read(**options)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"retention_segments": 10}, {"retention_segments": 10, "key": "id"}], ids=str)
def test_closing_a_segment_for_a_swap_is_no_conflict(store, setting):
    with allowing_keyed_retention():
        create(store, **setting).push_many(rows(1, 2))
    store.delete_rows("t", "id = 1")
    store.topic("t").push_many(rows(3))
    assert ids(store.swap_topic(store.draft_topic("t", mode="overwrite"))) == []
    draft = store.draft_topic("t", mode="overwrite")
    store.alter_topic("t", retention_segments=20)
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(draft)


@pytest.mark.slow
def test_restore_undoes_the_settings_of_a_replacement_but_not_later_ones(store, caplog):
    expected = create(store, comment="Sales", properties={"jjq.partitionedBy": "day"}).config
    store.commit(staged(store, 1, 2))
    store.swap_topic(store.draft_topic("t", mode="replace", schema={"id": int}, retention="1 hour")).push({"id": 5})
    store.delete_rows("t", "id = 5")
    mistake = store.alter_topic("t", segment_rows=500).config
    caplog.clear()
    topic = store.restore_topic("t", version=1)
    assert (ids(topic), topic.config, caplog.text) == ([1, 2], expected.changed({"segment_rows": 500}), "")
    assert store.restore_topic("t", version=topic.versions()[1].version).config == mistake
    assert "retention from none" in caplog.text


def test_restore_past_a_correction_keeps_a_retention_that_was_raised_later(store):
    create(store, retention="1 hour")
    store.commit(staged(store, 1, 2))
    store.delete_rows("t", "id = 1")
    raised = store.alter_topic("t", retention="1 day", properties={"owner": "finance"}).config
    topic = store.restore_topic("t", version=1)
    assert (ids(topic), topic.config) == ([1, 2], raised)


def test_restore_past_a_revert_undoes_its_settings(store):
    create(store)
    replacement = store.swap_topic(store.draft_topic("t", mode="overwrite", comment="new"))
    store.revert_topic("t")
    assert store.restore_topic("t", version=1).config == replacement.config


def test_restore_keeps_an_added_column_and_records_a_version_only_if_rows_change(store):
    create(store)
    store.commit(staged(store, 1))
    store.alter_topic("t", add_columns={"note": str})
    assert store.restore_topic("t", version=1).versions()[0].operation == "alter"
    store.topic("t").push({"id": 2, "note": "x"})
    topic = store.restore_topic("t", version=1)
    assert topic.read().read_all().to_pylist() == [{"id": 1, "day": 1, "note": None}]
    assert topic.versions()[0].operation == "restore"


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_newest_version_of_a_listing_has_every_pushed_row(store, key, caplog):
    topic = create(store, key=key)
    topic.push_many(rows(1, 2))
    assert topic.versions(up_to=9)[0].operation == "create"
    noted = topic.versions()
    assert (topic.versions(), noted[0].operation, noted[0].rows_added) == (noted, "push", 2)
    topic.push_many(rows(3))
    store.delete_rows("t", "id = 1")
    store.topic("t").push_many(rows(4))
    assert [found for *_, found in history(topic)][1:] == [[1, 2], [1, 2, 3], [2, 3], [2, 3, 4]]
    assert (ids(store.restore_topic("t", version=noted[0].version)), caplog.text) == ([1, 2], "")


def test_listing_that_cannot_write_warns_of_newer_records(store, reopen, caplog):
    create(store).push_many(rows(1, 2, 3), partition=0)
    topic = reopen(read_only=True).topic("t")
    assert [version.operation for version in topic.versions()] == ["create"]
    assert [record.args for record in caplog.records] == [("t", "3 records")]


@pytest.mark.slow
def test_listings_beside_commits_and_pushes_keep_the_versions_in_order(store):
    topic = create(store)

    def write(n):
        topic.push_many(rows(n), partition=n % 2)
        assert n in ids(topic, version=topic.versions(1)[0].version)
        store.commit(staged(store, n + 100, partition=n % 2))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(8)))
    counts = [len(found) for *_, found in history(topic)]
    assert (counts, counts[-1]) == (sorted(set(counts)), 16)


def test_atomic_push_to_one_partition_is_an_ordinary_push(store):
    topic = create(store)
    topic.push_many(rows(1, 2), partition=0, atomic=True)
    assert topic.versions(1)[0].operation == "push"
    topic.push_many(rows(*range(20)), keys=list(range(20)), atomic=True)
    assert topic.versions(1)[0].operation == "append"
