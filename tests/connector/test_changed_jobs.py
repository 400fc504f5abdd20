"""A job stays visible and recoverable after its sources or its target have changed."""

import re
import shutil

import pyarrow as pa
import pytest

import jjq
from tests.support.checkpointed_queries import Query
from tests.support.writers import micro_batch, sink


@pytest.fixture
def run(store, tmp_path):
    """Return a function that runs the job until it has read everything."""
    for name in ("t", "u"):
        store.create_topic(name, schema={"n": int})

    def run(checkpoint, *, sources="t", target="out", writer="job", **options):
        source = {"subscribe": sources, "startingOffsets": "earliest", "resumeWriter": writer, **options}
        Query(store, tmp_path / checkpoint, [source], topic=target, writerId=writer).finish()

    return run


def written(store, topic="out"):
    return sorted(store.topic(topic).read().read_all()["n"].to_pylist())


def lags(store):
    [job] = store.stats()["jobs"]
    return {source["topic"]: source["lag"] for source in job["sources"]}


def test_dropped_source_has_no_lag_and_keeps_its_position(store, run):
    store.topic("u").push({"n": 0})
    run("first", sources="t,u")
    store.topic("t").push({"n": 1})
    store.topic("u").push({"n": 2})
    run("first")
    assert lags(store) == {"t": 0}
    run("second")
    assert lags(store) == {"t": 0}
    run("third", sources="t,u")
    assert lags(store) == {"t": 0, "u": 0}
    assert written(store) == [0, 1, 2]


def test_shown_offsets_start_a_query_that_has_dropped_a_source(store, run, tmp_path):
    run("first", sources="t,u")
    store.topic("t").push({"n": 1})
    run("first")
    store.topic("t").push({"n": 2})
    [writer] = store.writers()
    [offsets] = writer.query.source_offsets
    Query(store, tmp_path / "by-hand", [{"startingOffsets": offsets}]).finish()
    assert written(store) == [1, 2]


def test_subscriber_of_a_resumed_query_reaches_the_end(store, run):
    for number, checkpoint in enumerate(["lost", "new"]):
        store.topic("t").push({"n": number})
        run(checkpoint, subscriber="job")
        assert store.subscriber("job").positions() == {0: number + 1}


def test_copy_that_loses_its_checkpoint_resumes_under_the_name_in_the_error(store, run, tmp_path):
    run("live")
    shutil.copytree(tmp_path / "live", tmp_path / "copy")
    store.topic("t").push({"n": 1})
    run("copy", target="u")
    store.topic("t").push({"n": 2})
    with pytest.raises(jjq.WriterConflict) as raised:
        run("refused", target="u")
    [writer] = re.findall(r"job:to:\w+", raised.value.message)
    run("new", target="u", writer=writer)
    assert written(store, "u") == [1, 2]


def test_advice_to_start_over_names_the_option_that_would_prevent_it(store, run):
    store.topic("t").push({"n": 0})
    run("first")
    store.delete_topic("t")
    store.create_topic("t", schema={"n": int}).push({"n": 1})
    with pytest.raises(jjq.DataLoss, match="resumeWriter"):
        run("first")
    store.topic("out").empty()
    run("second", writer="job-2")
    assert written(store) == [1]


def test_row_that_names_the_dead_letter_topic_becomes_a_letter_with_a_reason(store):
    rows = pa.record_batch({"topic": ["out", "dead"], "value": ["a", "b"]})
    micro_batch(sink(store, topic=None, deadLetter="dead"), [rows])
    [letter] = store.topic("dead").read(metadata=["_headers"]).read_all().to_pylist()
    assert letter["value"] == b"b"
    assert "jjq-dead-reason" in [header["key"] for header in letter["_headers"] or ()]
    assert store.topic("out").read().read_all()["value"].to_pylist() == [b"a"]
