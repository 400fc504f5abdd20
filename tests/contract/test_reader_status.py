"""One status for everything that reads a topic."""

from datetime import UTC, datetime, timedelta

import pytest

import jjq
from jjq.api.jobs import QuerySource
from tests.support.job_commits import READER_KINDS, add_readers, backdated, commit_query, offsets_in

ROW = b'{"n": 1}'


def by_name(store, key):
    return {reader["name"]: reader[key] for reader in store.stats()["readers"]}


def seal(store):
    """Rewrite the records into files that do not have the time of each append."""
    store.pause_pipe("pipe")
    store.alter_topic("t", segment_rows=10_000)
    store.maintain()
    store.resume_pipe("pipe")
    [topic] = store.stats("t")["topics"]
    assert topic["segments"]["sealed"] == topic["partitions"]


def codes(store):
    return {name: [problem["code"] for problem in problems] for name, problems in by_name(store, "problems").items()}


def test_each_kind_has_the_same_lag_and_keys(store):
    topic = store.create_topic("t", partitions=2)
    add_readers(store, topic)
    store.pause_pipe("pipe")
    topic.push_many([ROW] * 3, partition=1)
    readers = store.stats("t")["readers"]
    assert {reader["kind"]: reader["lag"] for reader in readers} == dict.fromkeys(READER_KINDS, 3)
    assert all(reader.keys() == readers[0].keys() for reader in readers)
    assert all(reader["waiting_seconds"] > 0 for reader in readers)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok") | {"pipe": "paused"}


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_each_kind_is_behind_by_its_oldest_record_while_new_ones_arrive(store, timestamps, is_sealed):
    with backdated(601):
        topic = store.create_topic("t", partitions=2, timestamps=timestamps)
    add_readers(store, topic)
    with backdated(600):
        topic.push(ROW, partition=1)
    topic.push(ROW, partition=0)
    topic.push(ROW, partition=1)
    if is_sealed:
        seal(store)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "behind")
    assert by_name(store, "waiting_seconds") == dict.fromkeys(READER_KINDS, pytest.approx(36_000, abs=100))

    commit_query(store, "query", [offsets_in(topic, 0, 1)], ["out"], batch=1)
    store.reset_group("group", {1: 1})
    store.run_pipes()
    assert {name for name, state in by_name(store, "state").items() if state == "ok"} == {"query", "group", "pipe"}


@pytest.mark.embedded
@pytest.mark.parametrize("ages_in_hours", [(1, 1), (90_000, 80_000)])
def test_old_event_times_are_not_waiting_time(store, ages_in_hours):
    with backdated(600):
        topic = store.create_topic("t", timestamps="producer")
    add_readers(store, topic)
    for hours in ages_in_hours:
        topic.push(ROW, timestamp=datetime.now(UTC) - timedelta(hours=hours))
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")
    seal(store)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")


@pytest.mark.embedded
def test_job_that_was_idle_is_behind_only_once_its_next_record_has_waited(store):
    with backdated():
        topic = store.create_topic("t")
        add_readers(store, topic)
    topic.push(ROW)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")
    assert [job["state"] for job in store.stats()["jobs"]] == ["idle", "idle"]
    with backdated(-11):
        assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "behind")
        assert [job["state"] for job in store.stats()["jobs"]] == ["behind", "behind"]


@pytest.mark.embedded
def test_deferred_record_does_not_make_its_channel_behind(store):
    with backdated():
        topic = store.create_topic("t")
        topic.push(ROW)
    with store.channel("t", "mailer", create=True) as channel:
        [delivery] = channel.receive()
        delivery.requeue(delay=3000)
    topic.push(ROW)
    assert by_name(store, "lag") == {"mailer": 1}
    assert by_name(store, "state") == {"mailer": "ok"}


@pytest.mark.embedded
def test_silent_query_with_a_foreign_source_is_not_caught_up(store):
    own = offsets_in(store.create_topic("t"), 0)
    kafka = '{"clicks":{"0":7}}'
    commit_query(store, "running", [kafka], ["out"])
    with backdated():
        commit_query(store, "kafka", [kafka], ["out"])
        commit_query(store, "both", [own, kafka], ["out"])
        commit_query(store, "quiet", [own], ["out"])
    assert codes(store) == {"running": [], "kafka": ["unknown"], "both": ["unknown"], "quiet": []}
    assert {job["name"] for job in store.stats()["jobs"] if job["state"] == "unknown"} == {"kafka", "both"}
    store.topic("t").push(ROW)
    assert codes(store) == {"running": [], "kafka": ["unknown"], "both": ["unknown"], "quiet": []}


@pytest.mark.embedded
def test_losses_stops_and_warnings_are_problems(store):
    store.create_topic("bad").push(b"not JSON")
    store.create_pipe("bad", "stopped", on_error="stop")
    store.create_topic("soft").push(b'{"id": 1, "__deleted": "true"}')
    store.create_pipe("soft", "warned", key="id")
    store.run_pipes()
    topic = store.create_topic("t")
    commit_query(store, "query", [offsets_in(topic, 0)], ["out"])
    topic.push(ROW)
    topic.trim(1)
    assert codes(store) == {"stopped": ["stopped"], "warned": ["warning"], "query": ["lost"]}


def test_dead_letters_are_a_problem_of_the_reader_that_wrote_them(store):
    topic = store.create_topic("t")
    topic.push_many([ROW] * 2)
    commit_query(store, "query", [offsets_in(topic, 2)], ["out"], dead_letter="bad", dead_letters=2)
    for name in ("failing", "revived"):
        with store.channel("t", name, create=True, dead_letter="failures") as channel:
            channel.reject_many(channel.receive(2))
    store.channel("t", "revived").revive()
    assert codes(store) == {"query": ["dead_letters"], "failing": ["dead_letters"], "revived": []}
    assert set(by_name(store, "state").values()) == {"ok"}
    assert by_name(store, "dead_letter")["failing"] == "failures"

    store.channel("t", "failing").revive([1])
    assert codes(store)["failing"] == ["dead_letters"]
    store.channel("t", "failing").revive([0])
    assert codes(store)["failing"] == []


@pytest.mark.embedded
def test_dead_letters_are_no_problem_after_an_hour_of_good_records(store):
    with backdated(61):
        topic = store.create_topic("t")
        topic.push(b"not JSON")
        store.create_pipe("t", "decoded", name="pipe")
        store.run_pipes()
        commit_query(store, "query", [offsets_in(topic, 1)], ["out"], dead_letter="bad", dead_letters=1)
        assert codes(store) == {"pipe": ["dead_letters"], "query": ["dead_letters"]}
    topic.push(ROW)
    store.run_pipes()
    commit_query(store, "query", [offsets_in(topic, 2)], ["out"], batch=1)
    assert by_name(store, "dead") == {"pipe": 1, "query": 1}
    assert codes(store) == {"pipe": [], "query": []}


@pytest.mark.embedded
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("is_fetched", [False, True])
@pytest.mark.parametrize(
    ("delays_in_minutes", "waiting_minutes"),
    [([1440], 0), ([55], 5), ([1440, 30], 30), ([1440, 1440, 55], 5), ([1440, 1440, None], 60)],
)
def test_delayed_record_waits_from_when_it_is_due(store, timestamps, is_fetched, delays_in_minutes, waiting_minutes):
    with backdated(60):
        topic = store.create_topic("t", partitions=2, timestamps=timestamps)
        for number, minutes in enumerate(delays_in_minutes):
            topic.push(ROW, partition=number % 2, delay=minutes and minutes * 60)
        with store.channel("t", "mailer", create=True) as channel:
            if is_fetched:
                channel.receive(10)  # closing the channel returns the record without a delay
    assert by_name(store, "waiting_seconds") == {"mailer": pytest.approx(waiting_minutes * 60, abs=50)}
    assert by_name(store, "state") == {"mailer": "behind" if waiting_minutes > 10 else "ok"}


@pytest.mark.embedded
def test_revived_record_waits_from_its_revival(store):
    with backdated():
        store.create_topic("t").push(ROW)
    with store.channel("t", "mailer", create=True) as channel:
        channel.reject_many(channel.receive())
        channel.revive()
    assert codes(store) == {"mailer": []}
    with backdated(-11):
        assert codes(store) == {"mailer": ["behind"]}


def minutes_waited(store):
    [reader] = store.stats()["readers"]
    return round(reader["waiting_seconds"] / 60)


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("delays_in_minutes", "expected_minutes"),
    [([], 0), ([None, None], 60), ([55], 5), ([30], 30), ([90], 0), ([90, None], 60)],
)
@pytest.mark.parametrize("is_fetched_early", [False, True])
def test_parked_record_waits_from_when_it_is_due(store, is_fetched_early, delays_in_minutes, expected_minutes):
    with backdated(60):
        topic = store.create_topic("t")
        for minutes in [None, *delays_in_minutes]:
            topic.push(ROW, key="k", delay=minutes and minutes * 60)
    with store.channel("t", "billing", create=True, ordered=True, ack_timeout=7200) as channel:
        with backdated(60 if is_fetched_early else 0):
            assert len(channel.receive(10)) == 1
        assert channel.receive(10) == []
        assert minutes_waited(store) == expected_minutes
        assert by_name(store, "state") == {"billing": "behind" if expected_minutes > 10 else "ok"}


@pytest.mark.embedded
def test_records_behind_a_retry_keep_waiting(store):
    with backdated(25):
        store.create_topic("t").push_many([ROW] * 3, keys=["k"] * 3)
    with store.channel("t", "billing", create=True, ordered=True) as channel:
        [delivery] = channel.receive(10)
        delivery.requeue()
        [retry] = channel.receive(10)
        assert minutes_waited(store) == 25
        retry.requeue(delay=3600)
        assert minutes_waited(store) == 25


@pytest.mark.embedded
def test_parked_revived_record_waits_from_its_revival(store):
    with backdated(25):
        store.create_topic("t").push_many([ROW] * 2, keys=["k"] * 2)
    with store.channel("t", "billing", create=True, ordered=True, ack_timeout=7200) as channel:
        channel.reject_many(channel.receive())
        channel.reject_many(channel.receive())
        channel.revive()
        assert len(channel.receive(10)) == 1
        assert minutes_waited(store) == 0
        with backdated(-11):
            assert minutes_waited(store) == 11


def test_refused_deployment_is_a_problem_while_records_wait(store):
    topic = store.create_topic("t")
    commit_query(store, "job", [offsets_in(topic, 0)], ["out"], query_id="old")
    with pytest.raises(jjq.WriterConflict):
        commit_query(store, "job", [offsets_in(topic, 0)], ["out"], query_id="new")
    assert codes(store) == {"job": []}
    topic.push_many([ROW] * 2)
    assert codes(store) == {"job": ["failed"]}
    commit_query(store, "job", [offsets_in(topic, 1)], ["out"], query_id="old", batch=1)
    assert codes(store) == {"job": []}


def test_failures_of_a_replaced_query_or_a_trial_are_not_the_jobs(store):
    topic = store.create_topic("t")
    topic.push(ROW)
    offsets = [offsets_in(topic, 0)]
    commit_query(store, "job", offsets, ["out"], query_id="current", batch=5)
    with pytest.raises(jjq.WriterConflict):
        commit_query(store, "job", offsets, ["out"], query_id="replaced", batch=5)
    store.backend.jobs().record_failure("replaced", "here", offsets, "job")
    store.backend.jobs().record_failure("current", "a copy", offsets, "job")
    assert codes(store) == {"job": []}


def test_new_checkpoints_record_and_clear_the_failure_of_the_writer_that_they_resume(store):
    topic = store.create_topic("t")
    topic.push(ROW)
    commit_query(store, "job", [offsets_in(topic, 0)], ["out"], query_id="first")
    store.backend.jobs().record_failure("second", "elsewhere", ["-"], "job")
    assert codes(store) == {"job": ["failed"]}
    store.backend.jobs().clear_failure("third", "job")
    assert codes(store) == {"job": []}


def test_partly_written_micro_batch_is_unread_until_its_query_runs_again(store):
    topic = store.create_topic("t")
    topic.push_many([ROW] * 4)
    commit_query(store, "spark:q:1:clean", [offsets_in(topic, 1)], ["clean"], name="clean", is_sink=False)
    commit_query(store, "spark:q:1:audit", [offsets_in(topic, 4)], ["audit"], name="audit", is_sink=False, batch=1)
    store.backend.jobs().record_failure("q", "here", [offsets_in(topic, 1)], None)
    assert by_name(store, "lag") == {"audit": 3, "clean": 3}
    assert codes(store) == {"audit": ["failed"], "clean": ["failed"]}
    store.backend.jobs().clear_failure("q", None)
    assert by_name(store, "lag") == {"audit": 0, "clean": 0}
    assert codes(store) == {"audit": [], "clean": []}


def test_query_is_outdated_once_its_source_is_replaced_unless_it_skips_corrections(store):
    topic = store.create_topic("t", schema={"n": int})
    topic.push_many([{"n": 1}, {"n": 2}])
    offsets = offsets_in(topic, 2)
    commit_query(store, "plain", [offsets], ["a"])
    commit_query(store, "skipping", [offsets.replace('"id"', '"version": 1, "id"')], ["b"])
    assert codes(store) == {"plain": [], "skipping": []}
    store.delete_rows("t", "n = 1")
    assert codes(store) == {"plain": ["outdated"], "skipping": []}
    store.revert_topic("t")
    assert codes(store) == {"plain": ["outdated"], "skipping": []}
    store.alter_topic("t", key="n")
    assert codes(store) == {"plain": ["outdated"], "skipping": ["outdated"]}
    store.delete_topic("t")
    store.create_topic("t")
    assert codes(store) == {"plain": ["outdated"], "skipping": ["outdated"]}


def test_unnamed_query_that_has_reprocessed_a_corrected_source_replaces_its_entry(store):
    topic = store.create_topic("t", schema={"n": int})
    topic.push_many([{"n": 1}, {"n": 2}])
    commit_query(store, "spark:old", [offsets_in(topic, 2)], ["out"], application="app")
    store.delete_rows("t", "n = 1")
    commit_query(store, "spark:new", [offsets_in(store.topic("t"), 1)], ["out"], application="app")
    assert [(reader["id"], reader["problems"]) for reader in store.stats()["readers"]] == [("spark:new", [])]


def test_failed_start_of_an_unnamed_foreach_batch_query_is_not_its_siblings(store):
    topic = store.create_topic("t")
    commit_query(store, "spark:a", [offsets_in(topic, 0)], ["out"], application="app")
    jobs = store.backend.jobs()
    jobs.set_failed_start(QuerySource("app", "t", None), "b", offsets_in(topic, 0))
    topic.push(ROW)
    assert {(r["id"][:6], len(r["problems"])) for r in store.stats()["readers"]} == {("spark:", 0), ("start-", 1)}
    jobs.set_failed_start(QuerySource("named since", "t", "other"), "b", None)
    assert by_name(store, "id") == {"app": "spark:a"}


def test_failed_start_is_listed_until_the_job_runs_or_is_retired(store):
    topic = store.create_topic("t")
    topic.push_many([ROW] * 3)
    jobs = store.backend.jobs()
    source = QuerySource("copy", "t", "out")
    for query_id in ("first", "second"):  # each attempt has a new checkpoint
        jobs.set_failed_start(source, query_id, offsets_in(topic, 1))
    assert (codes(store), by_name(store, "lag")) == ({"copy": ["failed"]}, {"copy": 2})
    jobs.set_failed_start(source._replace(target="other"), "sibling", None)
    assert codes(store) == {"copy": ["failed"]}
    jobs.set_failed_start(source, "third", None)
    assert codes(store) == {}
    jobs.set_failed_start(source, "fourth", offsets_in(topic, 1))
    assert store.retire_job(by_name(store, "id")["copy"])
    assert codes(store) == {}


def test_failed_start_of_a_known_job_counts_for_its_entry_while_records_wait(store):
    topic = store.create_topic("t")
    commit_query(store, "job", [offsets_in(topic, 0)], ["out"], name="copy")
    store.backend.jobs().set_failed_start(QuerySource("copy", "t", "out"), "new", offsets_in(topic, 0))
    assert codes(store) == {"copy": []}
    topic.push(ROW)
    assert (codes(store), by_name(store, "id")) == ({"copy": ["failed"]}, {"copy": "job"})
    commit_query(store, "job", [offsets_in(topic, 1)], ["out"], name="copy", batch=1)
    topic.push(ROW)
    assert codes(store) == {"copy": []}
    store.retire_job("job")
    assert codes(store) == {}


def test_failed_start_with_two_sources_is_one_job(store):
    for name in ("a", "b"):
        topic = store.create_topic(name)
        topic.push(ROW)
        store.backend.jobs().set_failed_start(QuerySource("union", name, "out"), "query", offsets_in(topic, 0))
    (job,) = store.stats()["readers"]
    assert (job["name"], job["lag"]) == ("union", 2)
    assert store.retire_job(job["id"])
    assert codes(store) == {}


def test_failed_start_follows_its_target_and_ends_with_it(store):
    topic = store.create_topic("t")
    store.create_topic("out")
    store.backend.jobs().set_failed_start(QuerySource("copy", "t", "out"), "query", offsets_in(topic, 0))
    store.rename_topic("out", "renamed")
    store.create_topic("out")
    assert by_name(store, "targets") == {"copy": ["renamed"]}
    store.delete_topic("renamed")
    assert codes(store) == {}
    store.create_topic("renamed")
    assert codes(store) == {}


def test_failed_start_does_not_return_with_a_recreated_source(store):
    topic = store.create_topic("t")
    store.backend.jobs().set_failed_start(QuerySource("copy", "t", "out"), "query", offsets_in(topic, 0))
    store.delete_topic("t")
    assert codes(store) == {}
    topic = store.create_topic("t")
    assert codes(store) == {}
    store.backend.jobs().set_failed_start(QuerySource("copy", "t", "out"), "again", offsets_in(topic, 0))
    assert codes(store) == {"copy": ["failed"]}


def test_failed_start_is_matched_with_a_job_by_its_tables_and_not_their_names(store):
    topic = store.create_topic("t")
    topic.push(ROW)
    commit_query(store, "job", [offsets_in(topic, 0)], ["out"], name="copy")
    store.rename_topic("out", "renamed")
    jobs = store.backend.jobs()
    jobs.set_failed_start(QuerySource("copy", "t", "renamed"), "new", offsets_in(topic, 0))
    assert [(r["id"], len(r["problems"])) for r in store.stats()["readers"]] == [("job", 1)]

    store.delete_topic("renamed")
    store.create_topic("out")
    jobs.set_failed_start(QuerySource("copy", "t", "out"), "newer", offsets_in(topic, 0))
    assert [(r["id"][:6], r["targets"]) for r in store.stats()["readers"]] == [("start-", ["out"])]


def test_failed_start_of_other_partitions_is_another_job(store):
    topic = store.create_topic("t", partitions=2)
    commit_query(store, "job", [offsets_in(topic, 0, assigned={"t": [0]})], ["out"], name="copy")
    other_half = offsets_in(topic, 0, 0, assigned={"t": [1]})
    store.backend.jobs().set_failed_start(QuerySource("copy", "t", "out"), "other", other_half)
    topic.push(ROW, partition=1)
    assert {(r["id"][:6], len(r["problems"])) for r in store.stats()["readers"]} == {("job", 0), ("start-", 1)}
