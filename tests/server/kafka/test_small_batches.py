"""The notice that small batches keep a broker busy."""

from jjq.cli.overview import stats_blocks
from jjq.server.kafka import small_batches
from tests.support.kafka import batch, until


def test_only_many_small_batches_on_a_busy_broker_are_reported(each_broker, monkeypatch, caplog):
    store, wire = each_broker.store, each_broker.wire()

    def send(topic, records=1, **limits):
        for name, value in ({"_WINDOW_S": 0, "_MIN_WAITING": 0, "_MIN_PER_S": 0} | limits).items():
            monkeypatch.setattr(small_batches, name, value)
        store.create_topic(topic)
        assert [wire.produce(topic, batch([bytes(100)] * records)).error_code for _ in range(2)] == [0, 0]

    def reported():
        return [topic["name"] for topic in store.stats()["topics"] if topic["small_batches_per_s"]]

    send("idle", _MIN_WAITING=1e9)
    send("few", _MIN_PER_S=1e9)
    send("large", 30)
    send("small")
    assert until(reported) == ["small"]
    assert [list(line.fields["small_batches_per_s"]) for line in caplog.records if "linger.ms" in line.msg] == [
        ["small"]
    ]
    assert "linger.ms" in stats_blocks(store.stats())[0]
    monkeypatch.setattr("jjq.engine.stats._NOTICE_US", -60_000_000)
    assert (reported(), "linger.ms" in stats_blocks(store.stats())[0]) == ([], False)
