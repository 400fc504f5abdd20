"""The Spark queries and Delta exports in the statistics."""

import pyarrow as pa
import pytest

import jjq
from jjq.api.jobs import ExportRun
from jjq.api.redaction import run_steps
from tests.support.job_commits import backdated, commit_query, offsets_in, record_export


@pytest.fixture
def orders(store):
    topic = store.create_topic("orders", schema={"n": int})
    topic.push_many([{"n": n} for n in range(10)])
    return topic


@pytest.fixture
def old_orders(store, request):
    with backdated():
        return request.getfixturevalue("orders")


def by_name(store, key, topic=None):
    return {job["name"]: job[key] for job in store.stats(topic)["jobs"]}


def test_query_shows_its_topics_and_the_lag_of_each_source(store, orders):
    clicks = store.create_topic("clicks", partitions=2)
    clicks.push_many([b"a", b"b"], partition=0)
    clicks.push(b"not assigned", partition=1)
    assigned = offsets_in(clicks, 1, assigned={"clicks": [0]})
    sources = [offsets_in(orders, 4), assigned, '{"orders":{"0":7}}', '{"logOffset":3}', "-"]
    commit_query(store, "spark:1", sources, ["out"], name="join", dead_letter="bad", dead_letters=2)

    [job] = store.stats()["jobs"]
    assert [(source["kind"], source["topic"], source["lag"]) for source in job["sources"]] == [
        ("topic", "orders", 6),
        ("topic", "clicks", 1),
        ("kafka", "orders", None),
        ("other", None, None),
        ("other", None, None),
    ]
    assert (job["targets"], job["dead_letter"], job["dead"]) == (["out"], "bad", 2)
    assert job["committed_at"] == store.writers()[0].updated_at
    for name in ("orders", "out", "bad"):
        assert by_name(store, "lag", name) == {"join": 7}
    store.create_topic("unrelated")
    assert by_name(store, "lag", "unrelated") == {}


def test_unnamed_query_has_the_name_of_its_writer_or_application(store):
    commit_query(store, "spark:1", [], ["out"], application="etl")
    commit_query(store, "chosen", [], ["out"], application="etl")
    assert by_name(store, "id") == {"etl": "spark:1", "chosen": "chosen"}


def test_lag_follows_corrections_and_renames(store, orders):
    commit_query(store, "job", [offsets_in(orders, 4)], ["out"])
    store.delete_rows("orders", "n = 1")
    assert by_name(store, "lag") == {"job": 6}
    store.erase_replaced("orders")
    assert by_name(store, "lag") == {"job": 6}

    commit_query(store, "job", [offsets_in(store.topic("orders"), 6)], ["out"], batch=1)
    store.rename_topic("orders", "sales")
    store.rename_topic("out", "report")
    assert by_name(store, "sources") == {"job": [{"kind": "topic", "topic": "sales", "lag": 4, "lost": 0}]}
    assert by_name(store, "targets") == {"job": ["report"]}


def test_all_rows_of_a_replaced_source_are_unread(store, orders):
    store.overwrite_topic("orders", pa.table({"n": [1, 2]}))
    commit_query(store, "job", [offsets_in(store.topic("orders"), 2)], ["out"])
    store.overwrite_topic("orders", pa.table({"n": [3, 4, 5]}))
    store.erase_replaced("orders")
    assert by_name(store, "lag") == {"job": 3}


def test_job_does_not_keep_its_records_or_topics(store, orders):
    commit_query(store, "job", [offsets_in(orders, 4)], ["out"])
    record_export(store, "orders", "/copy")
    orders.trim(7)
    assert by_name(store, "lost") == {"job": 3, "/copy": 0}
    assert by_name(store, "lag") == {"job": 3, "/copy": 0}

    store.delete_topic("orders")
    assert by_name(store, "sources") == {"job": [{"kind": "unknown", "topic": "orders", "lag": None, "lost": 0}]}
    store.create_topic("orders").push(b"of another topic")
    assert by_name(store, "lag") == {"job": 1}
    store.delete_topic("out")
    assert store.stats()["jobs"] == []


def test_retired_job_keeps_its_writer_and_returns_with_its_next_commit(store, orders):
    commit_query(store, "job", [offsets_in(orders, 4)], ["out"])
    record_export(store, "orders", "/copy")
    writers = store.writers()
    for job_id in by_name(store, "id").values():
        assert store.retire_job(job_id)
    assert not store.retire_job("missing")
    assert store.stats()["jobs"] == []
    assert store.writers() == writers

    commit_query(store, "job", [offsets_in(orders, 5)], ["out"], batch=1)
    record_export(store, "orders", "/copy")
    assert by_name(store, "lag") == {"job": 5, "/copy": 0}


@pytest.mark.slow
def test_export_counts_new_partitions_and_is_outdated_by_erasures(store, orders):
    record_export(store, "orders", "/copy")
    store.alter_topic("orders", partitions=2).push({"n": 10}, partition=1)
    assert by_name(store, "lag") == {"/copy": 1}
    erasures = [
        lambda: store.redact("orders", "n = 1"),
        lambda: store.delete_rows("orders", "n = 2"),
        lambda: store.empty_topic("orders"),
    ]
    for erase in erasures:
        assert by_name(store, "outdated") == {"/copy": False}
        erase()
        assert by_name(store, "outdated") == {"/copy": True}
        record_export(store, "orders", "/copy")


@pytest.mark.slow
def test_redaction_names_the_copies_of_queries_and_exports_even_if_retired(store, orders):
    commit_query(store, "job", [offsets_in(orders, 4)], ["out"], dead_letter="bad")
    store.create_topic("unrelated")
    for name in ("out", "unrelated"):
        record_export(store, name, f"/{name}")
    for job_id in by_name(store, "id").values():
        store.retire_job(job_id)
    assert run_steps(store.backend.redact("orders", "n = 1", None, False), None).copies == [
        {"topic": "bad", "kind": "dead_letters"},
        {"topic": "out", "kind": "query_target"},
        {"topic": "out", "kind": "delta_export", "location": "/out"},
    ]


def test_malformed_export_is_refused(store, orders):
    valid = ExportRun("/copy", orders.id, [1], 0, 1)
    for fault in ({"location": 1}, {"location": "x" * 5000}, {"ends": ["1"]}, {"ends": [-1]}, {"redacted_at": None}):
        with pytest.raises(jjq.InvalidArgument):
            store.backend.jobs().record_export(valid._replace(**fault))
    assert store.stats()["jobs"] == []


@pytest.mark.embedded
def test_job_is_behind_only_with_unread_records_and_no_recent_commit(store, old_orders):
    commit_query(store, "busy", [offsets_in(old_orders, 4)], ["out"])
    with backdated():
        commit_query(store, "quiet", [offsets_in(old_orders, 10)], ["out"])
        commit_query(store, "stalled", [offsets_in(old_orders, 9)], ["out"])
    assert by_name(store, "state") == {"busy": "active", "quiet": "idle", "stalled": "behind"}


@pytest.mark.embedded
def test_occasional_write_has_its_querys_progress_but_a_copied_checkpoint_has_its_own(store, old_orders):
    with backdated():
        commit_query(store, "spark:q:1:rare", [offsets_in(old_orders, 1)], ["rare"], name="rare", is_sink=False)
        commit_query(store, "spark:q:to:trial", [offsets_in(old_orders, 1)], ["trial"], name="trial")
    commit_query(store, "spark:q:1:out", [offsets_in(old_orders, 8)], ["out"], name="usual", batch=1, is_sink=False)
    assert by_name(store, "lag") == {"rare": 2, "usual": 2, "trial": 9}
    assert by_name(store, "state") == {"rare": "active", "usual": "active", "trial": "behind"}


@pytest.mark.embedded
def test_list_keeps_the_latest_jobs(store, orders, monkeypatch):
    monkeypatch.setattr("jjq.engine.jobs.listing.MAX_LISTED", 2)
    monkeypatch.setattr("jjq.catalog.job_list.MAX_EXPORTS", 1)
    for name in "abc":
        commit_query(store, name, [], ["out"])
        record_export(store, "orders", f"/{name}")
    assert list(by_name(store, "id")) == ["c", "b", "/c"]


@pytest.mark.embedded
def test_damaged_source_hides_no_other_job(store, orders, directory, reopen):
    broken = store.create_topic("broken")
    broken.push(b"x")
    commit_query(store, "a", [offsets_in(broken, 0)], ["out"])
    commit_query(store, "b", [offsets_in(orders, 4)], ["out"])
    store.close()
    for index in (directory / "topics" / broken.id).rglob("*.index"):
        index.unlink()
    assert by_name(reopen(), "lag") == {"a": None, "b": 6}


@pytest.mark.embedded
def test_real_export_is_recorded_unless_the_store_is_read_only(store, orders, directory, tmp_path):
    store.export_delta("orders", tmp_path / "copy")
    orders.push({"n": 10})
    with jjq.open(directory, read_only=True) as reader:
        assert reader.export_delta("orders", tmp_path / "other").records == 11
    assert by_name(store, "lag") == {str(tmp_path / "copy"): 1}


def test_lag_counts_new_partitions_and_topics_and_each_record_once(store, orders):
    sources = {
        "plain": [offsets_in(orders, 10)],
        "assigned": [offsets_in(orders, 10, assigned={"orders": [0]})],
        "pattern": [offsets_in(orders, 10, pattern="ord.*")],
        "lookahead": [offsets_in(orders, 10, pattern="(?!out).*")],
        "twice": [offsets_in(orders, 9), offsets_in(orders, 8)],
        "with-kafka": [offsets_in(orders, 10), '{"clicks":{"0":7}}'],
    }
    for name, offsets in sources.items():
        commit_query(store, name, offsets, ["out"])
    expected = dict.fromkeys(sources, 0) | {"twice": 2, "with-kafka": None}
    assert by_name(store, "lag") == expected

    store.create_topic("orders-2").push_many([b"x"] * 3)
    store.create_topic("not-orders").push(b"x")
    assert by_name(store, "lag") == expected | {"pattern": 3, "lookahead": None}

    store.alter_topic("orders", partitions=2).push({"n": 0}, partition=1)
    assert by_name(store, "lag") == dict.fromkeys(sources, 1) | {"assigned": 0, "pattern": 4, "twice": 3}


def test_micro_batch_without_a_write_counts_also_after_the_checkpoint_moves(store, orders):
    commit_query(store, "spark:q:1:out", [offsets_in(orders, 1)], ["out"], name="job", is_sink=False)
    jobs = store.backend.jobs()
    jobs.record_progress("q", "here", [offsets_in(orders, 6)])
    reported_at = by_name(store, "committed_at")
    jobs.record_progress("q", "here", [offsets_in(orders, 6)])
    jobs.record_progress("unknown", "here", [offsets_in(orders, 10)])
    assert by_name(store, "lag") == {"job": 4}
    assert by_name(store, "committed_at") == reported_at

    jobs.record_progress("q", "another machine", [offsets_in(orders, 7)])
    assert by_name(store, "lag") == {"job": 3}

    commit_query(store, "spark:q:1:out", [offsets_in(orders, 8)], ["out"], name="job", is_sink=False, batch=2)
    assert by_name(store, "lag") == {"job": 2}


@pytest.mark.parametrize("earlier_targets", [("out", "rare"), ("rare", "out"), ("rare",)])
def test_occasional_write_keeps_its_querys_progress_when_the_checkpoint_moves(store, orders, earlier_targets):
    for name in earlier_targets:
        commit_query(store, f"spark:q:1:{name}", [offsets_in(orders, 1)], [name], name=name, is_sink=False)
    moved = {"name": "out", "is_sink": False, "checkpoint": "another machine", "batch": 1}
    commit_query(store, "spark:q:1:out", [offsets_in(orders, 8)], ["out"], **moved)
    assert by_name(store, "lag") == {"out": 2, "rare": 2}


def listed_ids(store):
    return {job["id"] for job in store.stats()["jobs"]}


def test_new_checkpoint_or_writer_id_replaces_the_earlier_entry(store, orders):
    commit_query(store, "spark:old", [offsets_in(orders, 1)], ["out"], name="job")
    commit_query(store, "spark:new", [offsets_in(orders, 9)], ["out"], name="job")
    assert listed_ids(store) == {"spark:new"}
    commit_query(store, "chosen", [offsets_in(orders, 10)], ["out"], query_id="new", batch=1)
    assert listed_ids(store) == {"chosen"}
    store.retire_job("chosen")
    assert listed_ids(store) == set()


@pytest.mark.embedded
def test_stalled_query_is_replaced_by_its_redeployment_but_not_by_a_sibling(store, orders):
    clicks = store.create_topic("clicks")
    with backdated():
        commit_query(store, "spark:sibling", [offsets_in(orders, 1)], ["out"], application="etl")
        commit_query(store, "spark:stalled", [offsets_in(orders, 1)], ["out"], application="etl")
    commit_query(store, "spark:sibling", [offsets_in(orders, 10)], ["out"], application="etl", batch=1)
    commit_query(store, "spark:trial", [offsets_in(orders, 10)], ["trial"], application="etl")
    commit_query(store, "spark:clicks", [offsets_in(clicks, 0)], ["out"], application="etl")
    assert "spark:stalled" in listed_ids(store)
    commit_query(store, "spark:new", [offsets_in(orders, 10)], ["out"], application="etl")
    assert listed_ids(store) == {"spark:sibling", "spark:trial", "spark:clicks", "spark:new"}
