"""Records that the client accepts and the broker refuses."""

import pytest

import jjq
from tests.support.brokers import serving

LARGE = "x" * 3000  # two of these exceed the broker's limit
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    path = tmp_path_factory.mktemp("refused") / "store"
    with serving(path, "--no-http", "--max-record-bytes", "4096") as broker, jjq.connect(broker.flight) as store:
        yield store


@pytest.mark.parametrize("count", [pytest.param(4, marks=pytest.mark.core), 600])
@pytest.mark.parametrize("schema", [None, {"a": str, "b": str}])
def test_only_the_refused_records_of_a_producer_fail(store, count, schema):
    topic = store.create_topic(f"t{count}-{bool(schema)}", partitions=2, schema=schema)
    other, bad, failed = store.create_topic(f"other-{topic.name}"), {1, count - 2}, []

    def value(text):
        return {"a": text, "b": text} if schema else (text * 2).encode()

    with store.producer(linger_ms=60_000, on_error=failed.append) as producer:
        futures = [producer.push(topic.name, value(LARGE if n in bad else str(n)), partition=0) for n in range(count)]
        beside = [producer.push(topic.name, value("alone"), partition=1), producer.push(other.name, b"alone")]
    good = [n for n in range(count) if n not in bad]
    assert [type(futures[n].exception()) for n in bad] == [jjq.RecordTooLarge] * 2
    assert [futures[n].result().offset for n in good] == list(range(len(good)))
    assert [future.result().offset for future in beside] == [0, 0]
    assert (producer.acknowledged, producer.failed, len(failed)) == (count, 2, 2)
    stored = topic.read().read_all()["a" if schema else "value"].to_pylist()
    assert stored == [text if schema else value(text) for text in [*map(str, good), "alone"]]


@pytest.mark.parametrize("schema", [None, {"a": str, "b": str}])
def test_the_error_names_the_limit_of_the_broker(store, schema):
    topic = store.create_topic(f"advice-{bool(schema)}", schema=schema)
    small, large = ({"a": "x"}, {"a": LARGE, "b": LARGE}) if schema else (b"x", bytes(6000))
    for push in (
        lambda: topic.push(large),
        lambda: topic.push_many([small] * 500 + [large]),
        lambda: topic.push(small, headers={"a": LARGE, "b": LARGE}),
    ):
        with pytest.raises(jjq.RecordTooLarge, match="--max-record-bytes") as raised:
            push()
        assert "alter_topic" not in str(raised.value)
