"""A stream continues past the point at which its topic was emptied, with one warning."""

import pytest

from tests.support.readers import advance, stream


@pytest.mark.parametrize("next_partition", [0, 1])
@pytest.mark.parametrize("emptied", [True, False], ids=["emptied", "trimmed"])
def test_only_a_stream_that_passes_an_emptying_is_warned(store, caplog, emptied, next_partition):
    topic = store.create_topic("t", schema={"id": int}, partitions=2)
    topic.push({"id": 0}, partition=0)
    reader = stream(store, startingOffsets="earliest")
    at, _ = advance(reader, reader.initialOffset())
    topic.empty() if emptied else topic.trim({0: 1})
    restarted = stream(store)
    for number in (1, 2):
        topic.push({"id": number}, partition=next_partition)
        at, rows = advance(restarted, at)
        assert rows == [{"id": number}]
    fresh = stream(store, startingOffsets="earliest")
    assert advance(fresh, fresh.initialOffset())[1] == [{"id": 1}, {"id": 2}]
    assert [each.args for each in caplog.records if each.name == "jjq.spark"] == [("t",)] * emptied
