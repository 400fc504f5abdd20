"""Where a stream starts without a starting option, under the protocol of each Spark version."""

import pytest

from pyspark_jjq import versions
from tests.support.readers import adapter_stream, advance, json_round_trip, rows, source, stream
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401


def legacy_stream(store, **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(versions, "ADMISSION_CONTROL", False)
        data_source = source(store, **options)
        return data_source.streamReader(data_source.schema())


def first_batch(create, store, **options):
    """Return the end and the rows of a new query's first micro-batch."""
    reader = create(store, **options)
    if create is not legacy_stream:
        return advance(reader, reader.initialOffset())
    end = json_round_trip(reader.latestOffset())
    return end, rows(reader, reader.partitions(reader.initialOffset(), end))


def ids(found):
    return sorted(row["id"] for row in found)


each_protocol = pytest.mark.parametrize("create", [stream, adapter_stream, legacy_stream])


@each_protocol
def test_topic_with_a_schema_starts_at_its_earliest_record(store, caplog, create):
    topic = store.create_topic("t", schema={"id": int})
    topic.push_many([{"id": n} for n in range(3)])
    topic.trim({0: 1})
    assert ids(first_batch(create, store)[1]) == [1, 2]
    assert ids(first_batch(create, store, resumeWriter="new")[1]) == [1, 2]
    assert first_batch(create, store, startingOffsets="latest")[1] == []
    assert [record for record in caplog.records if record.name == "jjq.spark"] == []


@pytest.mark.embedded
@each_protocol
def test_topic_without_a_schema_starts_at_its_end(store, create):
    store.create_topic("t").push(b"old")
    assert first_batch(create, store)[1] == []


@pytest.mark.slow
@pytest.mark.embedded
@each_protocol
def test_start_includes_the_rows_of_a_base(store, create):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day")
    topic.push_many([{"id": n % 3} for n in range(6)])
    pass_history(store, "t")
    topic.push({"id": 3})
    assert topic.offsets()[0].start > 0
    assert ids(first_batch(create, store, latestByKey=False)[1]) == [0, 1, 2, 3]


@pytest.mark.embedded
@each_protocol
@pytest.mark.parametrize("restart", [stream, legacy_stream])
def test_repeated_first_micro_batch_keeps_a_start_at_the_end(store, create, restart):
    store.create_topic("t1", schema={"id": int}).push({"id": 0})
    end, _ = first_batch(create, store, subscribePattern="t.", startingOffsets="latest")
    store.topic("t1").push({"id": 1})
    store.create_topic("t2", schema={"id": int}).push({"id": 2})
    reader = restart(store, subscribePattern="t.")
    assert rows(reader, reader.partitions(reader.initialOffset(), end)) == []
    next_end = reader.latestOffset() if restart is legacy_stream else reader.latestOffset(end, None)
    assert ids(rows(reader, reader.partitions(end, json_round_trip(next_end)))) == [1, 2]
