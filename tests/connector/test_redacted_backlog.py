"""A redaction during an eventTimeOrder backlog is a loss only if it may hide an unread record."""

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import DefaultSource
from tests.support.connector_broker import broker  # noqa: F401 - a fixture
from tests.support.readers import advance, drain, location_option, rows
from tests.support.redaction import short_recheck  # noqa: F401 - a fixture
from tests.support.replays import SORTED, TIME, ids, replay

EVERY_ID = list(range(60))


@pytest.fixture
def open_stream(store):
    at = pa.array(SORTED[:60], TIME)
    table = pa.table({"id": EVERY_ID, "at": at, "event": pa.StructArray.from_arrays([at], ["at"])})
    topic = store.create_topic("t", schema=table.schema, sync="none")
    with store.stage() as stage:
        stage.write(topic, table[:40])
        store.commit(stage.finish())
    topic.push_table(table[40:])
    usual = {"topic": "t", "startingOffsets": "earliest", "eventTimeOrder": "at", "maxOffsetsPerTrigger": "20"}

    def opened(place=None, **options):
        source = DefaultSource((place or location_option(store)) | usual | options)
        return source.streamReader(source.schema())

    return opened


@pytest.mark.slow
@pytest.mark.parametrize("column", ["at", "event.at"])
def test_erased_time_of_an_unread_record_is_a_loss(store, open_stream, caplog, column):
    reader = open_stream(eventTimeOrder=column)
    start, first = advance(reader, reader.initialOffset())
    assert start["backlog"].keys() == {"column", "time", "until"}  # as in 0.6.0
    store.redact("t", "id = 50", columns=["at", "event"])
    for each in (reader, open_stream(eventTimeOrder=column)):
        with pytest.raises(jjq.DataLoss):
            drain(each, start)
    assert ids(replay(open_stream(eventTimeOrder=column))) == EVERY_ID
    caplog.clear()
    _, rest = drain(open_stream(eventTimeOrder=column, failOnDataLoss="false"), start)
    assert (ids([first, *rest]), len(caplog.records)) == ([n for n in EVERY_ID if n != 50], 1)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("earlier", "where", "column"), [(50, "id = 50", "event"), (50, "id = 3", "at"), (2, "id IN (3, 60)", "at")]
)
def test_other_redactions_leave_the_stream_running(store, open_stream, earlier, where, column):
    store.redact("t", f"id = {earlier}", columns=["at"])
    reader = open_stream()
    start, first = advance(reader, reader.initialOffset())
    store.topic("t").push_table(pa.table({"id": [60], "at": pa.array([SORTED[60]], TIME)}))
    store.redact("t", where, columns=[column])
    for each in (reader, open_stream()):
        assert ids([first, *drain(each, start)[1]]) == [*EVERY_ID, 60]


@pytest.mark.slow
@pytest.mark.embedded
def test_erased_event_time_raises_data_loss_through_a_broker(store, open_stream, broker):  # noqa: F811
    reader = open_stream(broker)
    start, _ = advance(reader, reader.initialOffset())
    store.redact("t", "id = 50", columns=["at"])
    with pytest.raises(jjq.DataLoss):
        drain(reader, start)
    assert ids(replay(open_stream(broker))) == EVERY_ID


@pytest.mark.slow
def test_task_reports_a_redaction_after_the_last_range_was_planned(store, open_stream):
    reader = open_stream(maxOffsetsPerTrigger="40")
    start, _ = advance(reader, reader.initialOffset())
    tasks = reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit()))
    store.redact("t", "id = 50")
    store.maintain(grace_us=0)
    with pytest.raises(jjq.DataLoss):
        rows(reader, tasks)


@pytest.mark.slow
def test_redaction_that_began_before_the_backlog_is_a_loss(store, open_stream):
    steps = store.backend.redact("t", "id IN (3, 50)", ["at"], False)
    next(step for step in steps if step.records)
    store.redact("t", "id = 4", columns=["at"])
    reader = open_stream()
    start, _ = advance(reader, reader.initialOffset())
    assert next(steps).records == 1
    with pytest.raises(jjq.DataLoss):
        drain(reader, start)
    store.redact("t", "id IN (3, 50)", columns=["at"])
    assert ids(replay(open_stream())) == EVERY_ID


@pytest.mark.slow
def test_many_later_redactions_do_not_hide_a_loss(store, open_stream):
    reader = open_stream()
    start, _ = advance(reader, reader.initialOffset())
    for n in (50, *range(9)):
        store.redact("t", f"id = {n}")
    assert len(store.topic("t").row.state.redacted.times) == 8
    with pytest.raises(jjq.DataLoss):
        drain(reader, start)
