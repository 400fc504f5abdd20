"""The option replaceWhere asks Spark for the conditions that jjq cannot read, and never guesses a time zone."""

from datetime import UTC, datetime

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from pyspark_jjq.adapter.conditions import AnalysisNeeded
from tests.support.adapter_requests import Adapter, call, literal
from tests.support.writers import run_task, save, sink

SCHEMA = pa.schema([("id", pa.int64()), ("ts", pa.timestamp("us", "UTC"))])
MIDNIGHT = datetime(2017, 1, 9, 23, tzinfo=UTC)  # in Berlin
NEW_ROW = pa.record_batch([[3], [MIDNIGHT]], schema=SCHEMA)


@pytest.fixture(autouse=True)
def _topic(store):
    rows = [{"id": 1, "ts": MIDNIGHT.replace(hour=22)}, {"id": 2, "ts": MIDNIGHT}]
    store.create_topic("t", schema=SCHEMA).push_many(rows)


def ids_in(store):
    return sorted(store.topic("t").read().read_all()["id"].to_pylist())


def adapter_writer(store, condition, options=frozendict(), **arguments):
    adapter = Adapter(store)
    options = adapter.store | {"topic": "t", "replaceWhere": condition, **options}
    request = {"format": {}, "options": options, "overwrite": True, "reads": [], "session_mode": "STATIC"}
    return adapter.writer(from_arrow_schema(SCHEMA), **request, **arguments)


@pytest.mark.parametrize(
    "time", ["'2017-01-10'", "DATE '2017-01-10'", "TIMESTAMP '2017-01-10 00:00:00'", "current_date()"]
)
def test_without_the_adapter_a_time_needs_a_zone(store, time):
    with pytest.raises(jjq.InvalidArgument) as refusal:
        save(sink(store, replaceWhere=f"ts >= {time}"), NEW_ROW, overwrite=True)
    assert refusal.value.details["option"] == "replaceWhere"
    save(sink(store, replaceWhere="ts >= '2017-01-10 00:00:00+01:00'"), NEW_ROW, overwrite=True)
    assert ids_in(store) == [1, 3]


def test_adapter_plans_the_write_with_the_filters_of_spark(store):
    condition = "ts >= '2017-01-10'"
    with pytest.raises(AnalysisNeeded) as needed:
        adapter_writer(store, condition)
    assert needed.value.reply == {"condition": condition, "columns": from_arrow_schema(SCHEMA).jsonValue()}
    midnight = literal("timestamp", str(int(MIDNIGHT.timestamp()) * 1_000_000))
    writer = adapter_writer(store, condition, option_where=[call(">=", "ts", midnight)])
    writer.commit([run_task(writer, [NEW_ROW])])
    assert ids_in(store) == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("through", ["format", "adapter"])
def test_trim_removes_rows_that_were_written_back_with_their_event_time(store, through):
    store.delete_topic("t")
    topic = store.create_topic("t", schema=SCHEMA, timestamps="producer")
    later = MIDNIGHT.replace(day=20)
    topic.push_many([{"id": 3, "ts": MIDNIGHT}, {"id": 4, "ts": later}], timestamps=[MIDNIGHT, later])
    if through == "format":
        save(sink(store, replaceWhere="id = 3", timestampColumn="ts"), NEW_ROW, overwrite=True)
    else:
        writer = adapter_writer(store, "id = 3", {"timestampColumn": "ts"})
        writer.commit([run_task(writer, [NEW_ROW])])
    store.topic("t").trim(later)
    assert ids_in(store) == [4]


def test_column_in_double_quotes_never_reaches_spark(store):
    with pytest.raises(jjq.InvalidArgument):
        adapter_writer(store, "\"ts\" >= '2017-01-10'")
