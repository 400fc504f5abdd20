"""Reading one large `push_many` piece by piece checksums it about once, over every protocol."""

import pytest

import jjq
from jjq.format import checksum_cache
from jjq.format import codec as fmt
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings

pytestmark = pytest.mark.sampled(fast=2)

VALUES = [b"%04d" % number * 16_000 for number in range(160)]
SIZE = sum(map(len, VALUES))


@pytest.fixture
def topic(front):
    topic = front.store.create_topic("t", sync="none")
    topic.push_many(VALUES)
    return topic


@pytest.fixture
def checksummed(topic, monkeypatch):
    """The lengths of the buffers checksummed since the push."""
    lengths, crc32c = [], fmt.crc32c

    def counting(data, *rest):
        lengths.append(len(data))
        return crc32c(data, *rest)

    monkeypatch.setattr(fmt, "crc32c", counting)
    monkeypatch.setattr(checksum_cache, "_VALID_S", float("inf"))
    return lengths


@pytest.fixture(params=["embedded", "flight"])
def store(request, front):
    if request.param == "embedded":
        yield front.store
        return
    settings = ServerSettings(store=front.store.path, flight_port=0)
    flight_server = FlightServer(front.store, settings, Guard(settings))
    with jjq.connect(f"jjq://127.0.0.1:{flight_server.start()}", retry_s=0) as remote:
        yield remote
    flight_server.stop(30)


def poll(store):
    subscriber = store.create_subscriber("t")
    while records := subscriber.poll(10):
        yield from records


def pop(store):
    return iter(store.create_subscriber("t").pop, None)


def receive(store):
    with store.channel("t", "c", create=True) as channel:
        while deliveries := channel.receive(10):
            yield from (each.record for each in deliveries)


def ranges(store):
    topic = store.topic("t")
    for start in range(0, len(VALUES), 10):
        yield from topic.records(topic.plan(0, start, start + 10))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("read", [poll, pop, receive, ranges])
def test_python_reads(store, checksummed, read):
    assert [record.value for record in read(store)] == VALUES
    assert SIZE <= sum(checksummed) < 3 * SIZE


@pytest.mark.slow
def test_redelivery(store, checksummed):
    list(receive(store))
    checksummed.clear()
    assert [record.value for record in receive(store)] == VALUES
    assert SIZE <= sum(checksummed) < 3 * SIZE


@pytest.mark.slow
def test_rolled_file_larger_than_the_hot_store(front, topic, checksummed):
    front.store.alter_topic("t", partitions=2)  # closes the active file
    assert topic.reader.segment_infos([0])[0].state == "rolled"
    with jjq.open(front.store.path, maintenance=False, hot_bytes=1 << 20) as store:
        assert [record.value for record in poll(store)] == VALUES
    assert SIZE <= sum(checksummed) < 3 * SIZE


@pytest.mark.slow
def test_http_pages(front, checksummed):
    pages = [front.json("GET", f"/api/topics/t/records?start={start}&max=10") for start in range(0, len(VALUES), 10)]
    assert [record["value"].encode() for page in pages for record in page["records"]] == VALUES
    assert SIZE <= sum(checksummed) < 3 * SIZE


@pytest.mark.slow
def test_server_sent_events(front, checksummed):
    with front.stream("/api/topics/t/stream?start=earliest") as events:
        assert all(value.decode() in events.next().data for value in VALUES)
    assert SIZE <= sum(checksummed) < 3 * SIZE


@pytest.mark.parametrize(("valid_s", "starts"), [(float("inf"), [0, 80]), (0.0, [80])])
def test_later_damage_is_found_by_a_read_from_the_start_or_after_expiry(tmp_path, monkeypatch, valid_s, starts):
    monkeypatch.setattr(checksum_cache, "_VALID_S", valid_s)
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", sync="none")
        topic.push_many(VALUES)
        assert topic.read().read_all().num_rows == len(VALUES)
        with next(topic.directory(0).glob("*.arrows")).open("r+b") as file:
            file.seek(SIZE // 2)
            file.write(b"damage")
        for start in starts:
            with pytest.raises(jjq.DamagedSegment):
                list(topic.records(topic.plan(0, start, start + 1)))
