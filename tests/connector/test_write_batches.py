"""`write_batches` with stand-ins for Spark's frames and queries. The writer and the store are real."""

import textwrap
import uuid
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa
import pytest
from pyspark.sql.datasource import CaseInsensitiveDict
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.utils import ForeachBatchFunction

import jjq
from pyspark_jjq import write_batches
from pyspark_jjq.write import identity
from pyspark_jjq.write.writer import BatchWriter
from tests.support.readers import location_option
from tests.support.writers import run_task


class Run:
    """One start of a query."""

    def __init__(self, query="query"):
        self.properties = {identity.QUERY_ID: query, identity.RUN_ID: str(uuid.uuid4())}

    def frame(self, *ids, plan=""):
        rows = pa.record_batch({"id": pa.array(ids, pa.int64())})

        def options(**given):
            texts = CaseInsensitiveDict({name: str(value) for name, value in given.items()})
            writer = BatchWriter(texts, from_arrow_schema(rows.schema), overwrite=False)
            return SimpleNamespace(save=lambda: writer.commit([run_task(writer, [rows])]))

        frame = mock.Mock()
        frame._jdf.queryExecution().analyzed().toString.return_value = plan
        frame.write.format().mode().options = options
        frame.sparkSession.sparkContext.getLocalProperty = self.properties.get
        frame.sparkSession.sparkContext.setLocalProperty = self.properties.__setitem__
        return frame


@pytest.fixture
def to(store):
    return lambda topic, **options: write_batches(topic=topic, **location_option(store), **options)


def ids(store, topic):
    return store.topic(topic).read().read_all()["id"].to_pylist()


def test_a_replay_is_skipped_even_if_its_rows_differ(store, to):
    write, first, second = to("t"), Run(), Run()
    write(first.frame(1), 0)
    write(first.frame(2), 1)
    write(second.frame(2, 2), 1)
    write(second.frame(3), 2)
    assert ids(store, "t") == [1, 2, 3]


@pytest.mark.slow
def test_a_repeat_is_skipped_after_its_topic_was_corrected_and_renamed(store, to):
    to("a")(Run().frame(1, 2), 0)
    draft = store.draft_topic("a", mode="overwrite")
    draft.push({"id": 2})
    store.swap_topic(draft)
    for batch, (old, new) in enumerate(["ab", "ba"]):
        store.rename_topic(old, new)
        run = Run()
        to(new)(run.frame(-1), batch)
        to(new)(run.frame(3 + batch), batch + 1)
    assert ids(store, "a") == [2, 3, 4]


def test_a_dropped_topic_stops_the_query_until_it_is_created(store, to):
    run = Run()
    to("t")(run.frame(1), 0)
    store.delete_topic("t")
    with pytest.raises(jjq.TopicNotFound):
        to("t")(run.frame(2), 1)
    store.create_topic("t", schema={"id": int})
    to("t")(Run().frame(2), 1)
    assert ids(store, "t") == [2]


def test_queries_can_share_a_function_and_a_topic(store, to):
    write, a, b = to("t"), Run("a"), Run("b")
    for run, value in [(a, 1), (b, 2), (a, 3), (Run("b"), 2)]:
        write(run.frame(value), 0)
    assert ids(store, "t") == [1, 2, 3]


@pytest.mark.parametrize("group", [None, "my jobs"])
@pytest.mark.slow
def test_several_writes_to_one_topic_count_once_each(store, to, group):
    write = to("t")
    for writes in (1, 3, 3):
        run = Run()
        if group:
            run.properties[identity.RUN_ID] = group
        for value, function in list(enumerate([write, write, to("t")]))[:writes]:
            function(run.frame(value), 0)
    assert ids(store, "t") == [0, 1, 2]


def test_a_corrected_job_continues_after_a_partial_failure(store, to):
    run = Run()
    to("a")(run.frame(1), 0)
    with pytest.raises(jjq.TopicNotFound):
        to("b", createTopic=False)(run.frame(2), 0)
    run = Run()
    to("new")(run.frame(3), 0)
    to("b")(run.frame(2), 0)
    to("a")(run.frame(), 0)
    assert [ids(store, topic) for topic in ("a", "b", "new")] == [[1], [2], [3]]


def test_a_write_that_is_retried_within_the_function_keeps_its_ids(store, to):
    run = Run()
    with pytest.raises(jjq.TopicNotFound):
        to("t", createTopic=False)(run.frame(1), 0)
    to("t")(run.frame(1), 0)
    to("t")(Run().frame(1), 0)
    assert ids(store, "t") == [1]


def restart(function):
    """Run batch 0 in a new run, through PySpark's own callback."""
    run, callback = Run(), ForeachBatchFunction(mock.Mock(), lambda _, __: function(run))
    with mock.patch("pyspark.sql.dataframe.DataFrame"), mock.patch("pyspark.sql.session.SparkSession"):
        callback.call(mock.Mock(), 0)


def program(text, **names):
    """Compile the body of a function, with `stop` as a crash."""
    exec("def function(run):\n" + textwrap.indent(text, "    "), names)
    return lambda stop=False, new=True: names.update(stop=stop, new=new) or restart(names["function"])


SKIPPING = {
    "statements": "if new: write(run.frame(1), 0)\nif stop: return\nwrite(run.frame(2), 0)",
    "equal statements": "f = run.frame(1)\nif new: write(f, 0)\nif stop: return\nf = run.frame(2)\nwrite(f, 0)",
    "helper": "save = lambda f: write(f, 0)\nif new: save(run.frame(1))\nif stop: return\nsave(run.frame(2))",
    "loop": "for n in (1, 2):\n f = run.frame(n, plan=f'+- Filter (n#7 = {n})')\n"
    " if new or n > 1: write(f, 0)\n if stop: return",
}


@pytest.mark.slow
@pytest.mark.parametrize("text", SKIPPING.values(), ids=list(SKIPPING))
def test_a_write_in_the_place_of_another_is_not_dropped(store, to, text):
    program(text, write=to("t"))(stop=True)
    edited = program("unrelated = 1\n" + text.replace("#7", "#81"), write=to("t"))
    with pytest.raises(jjq.WriterConflict):
        edited(new=False)
    edited()
    edited()
    assert ids(store, "t") == [1, 2]


def test_numbered_writes_continue_unnumbered_ones_and_may_be_left_out(store, to):
    program(SKIPPING["statements"], write=to("t"))(stop=True)
    numbered = program("if new: write(run.frame(1), 0, number=1)\nwrite(run.frame(2), 0, number=2)", write=to("t"))
    numbered(new=False)
    numbered()
    assert ids(store, "t") == [1, 2]
    with pytest.raises(jjq.InvalidArgument):
        to("t")(Run().frame(1), 1, number=0)


def test_a_write_of_release_0_3_is_recognised_by_its_order(store, to):
    store.create_topic("t", schema={"id": int})
    with store.stage() as stage:
        stage.write("t", pa.table({"id": [1]}))
        store.commit(stage.finish(), "spark:query:1:t", 0, "query", run_id=str(uuid.uuid4()))
    program(SKIPPING["statements"], write=to("t"))()
    assert ids(store, "t") == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["t" * 249, "t#ephemeral"], ids=["long", "ephemeral"])
def test_any_topic_name_works(store, to, topic):
    for _ in range(2):
        to(topic)(Run(str(uuid.UUID(int=1))).frame(1), 0)
    assert ids(store, topic) == [1]


def test_the_writer_id_is_stable(store, to):
    to("t")(Run().frame(1), 7)
    assert [(each.id, each.query_id, each.last_batch) for each in store.writers()] == [("spark:query:1:t", "query", 7)]


@pytest.mark.parametrize("option", ["writerId", "BATCHID", "checkpointLocation"])
def test_options_that_it_cannot_honour_are_refused(option):
    with pytest.raises(jjq.InvalidArgument):
        write_batches(path="store", topic="t", **{option: "1"})


def test_a_call_outside_a_query_is_refused(store, to):
    with pytest.raises(jjq.InvalidArgument):
        to("t")(Run(None).frame(1), 0)
    assert store.topics() == []


def query(name, busy=True):
    status = {"isTriggerActive": busy}
    return SimpleNamespace(id=name, runId=f"run of {name}", name=name, isActive=True, status=status, lastProgress=None)


def connect_caller(earlier, later):
    session = SimpleNamespace(streams=SimpleNamespace(active=earlier))
    caller = identity.ConnectCaller(session)
    session.streams.active = [*later, *earlier]
    return caller


def test_on_connect_the_caller_is_the_query_that_stays_blocked(monkeypatch):
    advances, stops = query("advances"), query("stops")
    caller = connect_caller([query("earlier")], [advances, query("idle", busy=False), stops, query("caller")])

    def pause(_):
        advances.lastProgress, stops.isActive = {"batchId": 0, "timestamp": "now"}, False

    monkeypatch.setattr(identity, "time", SimpleNamespace(sleep=pause, monotonic=lambda: 0))
    assert caller.find_run(None) == ("caller", "run of caller")


def test_on_connect_an_ambiguous_caller_needs_a_name(monkeypatch):
    monkeypatch.setattr(identity, "WAIT_S", -1)
    caller = connect_caller([], [query("a"), query("b")])
    for name in (None, "c"):
        with pytest.raises(jjq.InvalidArgument):
            caller.find_run(name)
    assert caller.find_run("b").query_id == "b"
