"""Registration, directed reads and failover on three broker processes."""

import contextlib
import json
import signal
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import cli
from tests.support.brokers import serving
from tests.support.cluster import running_cluster, wait_until
from tests.support.proxy import proxy

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def storage(minio):
    with proxy(minio.port) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(postgres, minio, storage, tmp_path_factory):
    bucket = minio.new_bucket().through(storage.port)
    with running_cluster(postgres.new_database(), bucket, tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def client(cluster):
    cluster.settle()
    with jjq.connect(cluster.nodes[0].url, retry_s=60) as connected:
        yield connected


@pytest.fixture
def topic(client):
    return client.create_topic(uuid.uuid4().hex)


def values(topic):
    return topic.read().read_all()["value"].to_pylist()


@contextlib.contextmanager
def only(cluster, number):
    with contextlib.ExitStack() as stack:
        for node in set(cluster.nodes) - {cluster.nodes[number]}:
            stack.enter_context(node.front.outage())
        yield


def test_every_interface_lists_the_brokers(cluster, client, capsys):
    expected = sorted((node.url, node.http) for node in cluster.nodes)
    for store in (cluster.store, client):
        assert [(each.flight, each.http) for each in store.brokers()] == expected
    with urllib.request.urlopen(f"{cluster.nodes[1].http}/api/cluster") as response:
        assert [(each["flight"], each["http"]) for each in json.load(response)["brokers"]] == expected
    assert cli.main(["cluster", "status", "--json", "--broker", cluster.url]) == 0
    assert [(each["flight"], each["http"]) for each in json.loads(capsys.readouterr().out)] == expected


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_a_stopped_broker_leaves_and_its_clients_move(cluster, client, topic, how):
    node = cluster.nodes[0]
    node.front.refusing = True
    node.process.send_signal(how)
    assert node.process.wait() in (0, -signal.SIGKILL)
    assert topic.push(b"a").offset == 0
    wait_until(lambda: {each.flight for each in client.brokers()} == {each.url for each in cluster.nodes[1:]})
    node.kill()
    node.start()


def test_one_reachable_broker_in_the_url_is_enough(cluster):
    with only(cluster, 2), jjq.connect(cluster.url, retry_s=0) as client:
        assert (client.id, client.url) == (cluster.store.id, cluster.url)
        with cluster.nodes[2].front.outage(), pytest.raises(jjq.BrokerUnavailable):
            client.topics()


def test_a_client_never_fails_over_to_another_store(cluster, tmp_path):
    with serving(tmp_path / "other", "--no-http") as other, proxy(other.port) as front:
        with front.outage():
            client = jjq.connect(f"{cluster.nodes[0].url},{front.url}", retry_s=0.5)
        with client, only(cluster, 0), cluster.nodes[0].front.outage(), pytest.raises(jjq.BrokerUnavailable):
            client.topics()


def test_segments_are_read_from_their_owners_and_cached_once(cluster, client, storage):
    expected = [bytes([number]) * 600_000 for number in range(40)]
    topic = cluster.store.create_topic("sharded", segment_bytes=1 << 20, compression=None)
    for value in [*expected, b"inline"]:
        topic.push(value)
    expected.append(b"inline")
    cluster.settle()
    assert values(client.topic("sharded")) == expected
    wait_until(lambda: 24e6 < sum(each.cache_bytes for each in client.brokers()) < 28e6)
    assert all(each.cache_bytes > 600_000 for each in client.brokers())
    assert max(each["bytes"] for each in client.stats()["hot"]["segments"]) < 100_000
    downloaded = storage.downloaded
    with jjq.connect(cluster.nodes[1].url) as second:
        assert values(second.topic("sharded")) == expected
    assert storage.downloaded - downloaded < 3e6

    home = cluster.nodes[0].url.replace("jjq", "grpc")
    with flight.connect(home) as generic:
        assert len(generic.get_flight_info(flight.FlightDescriptor.for_path("sharded")).endpoints) == 1
        command = flight.FlightDescriptor.for_command(json.dumps({"topic": "sharded", "sharded": True}))
        found = []
        for endpoint in generic.get_flight_info(command).endpoints:
            with flight.connect(endpoint.locations[0] if endpoint.locations else home) as owner:
                found += owner.do_get(endpoint.ticket).read_all()["value"].to_pylist()
    assert found == expected

    cluster.nodes[1].front.cut_after = 500_000
    with cluster.nodes[2].front.outage():
        assert values(client.topic("sharded")) == expected


@pytest.mark.parametrize("kind", ["value", "large", "batch", "commit", "rows", "writer"])
def test_a_write_whose_reply_is_lost_is_not_repeated_on_the_next_broker(cluster, client, topic, kind):
    value = bytes(300_000 if kind == "large" else 1)
    topic.push(b"first")
    with client.stage(inline_bytes=1 << 20 if kind == "rows" else 0) as stage:
        stage.write(topic, pa.table({"value": [value]}))
        staged = stage.finish()
    write = {
        "batch": lambda: topic.push_many([value]).ranges[0].start,
        "commit": lambda: client.commit(staged).positions[topic.name][0][0],
        "rows": lambda: client.commit(staged).positions[topic.name][0][0],
        "writer": lambda: client.commit(staged, topic.name, 0, run_id="r").positions[topic.name][0][0],
    }.get(kind, lambda: topic.push(value).offset)
    front = cluster.nodes[0].front
    front.hang(answers_only=True)
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as cleanup:
        cleanup.callback(front.flow)
        result = pool.submit(write)
        wait_until(lambda: cluster.store.topic(topic.name).offsets()[0].end == 2)
        with front.outage():
            front.flow()
            assert result.result() == 1
    assert cluster.node_of(client) is not cluster.nodes[0]
    assert values(topic) == [b"first", value]


def test_a_stage_is_rebuilt_with_the_values_that_were_written(cluster, client):
    topic, buffer = client.create_topic("rebuilt", schema=pa.schema({"value": pa.int64()})), np.zeros(2, np.int64)
    with client.stage() as stage:
        for number in range(3):
            buffer[:] = number
            with only(cluster, number):
                stage.write(topic, pa.table({"value": buffer}))
        with only(cluster, 0):
            client.commit(stage.finish())
    assert values(topic) == [0, 0, 1, 1, 2, 2]


@pytest.mark.exhaustive
@pytest.mark.parametrize("balanced", [False, True])
def test_a_subscriber_resumes_exactly_when_it_returns_to_a_broker(cluster, topic, balanced):
    topic.push_many([b"a", b"b", b"c"])
    with proxy(cluster.nodes[0].port) as balancer, jjq.connect(balancer.url if balanced else cluster.url) as client:
        subscriber, seen = client.create_subscriber(topic.name), []
        for number in (0, 1, 0):
            balancer.target = cluster.nodes[number].port
            balancer.cut()
            with only(cluster, number):
                seen += [each.value for each in subscriber.poll(1)]
        subscriber.commit()
        assert (seen, subscriber.positions()) == ([b"a", b"b", b"c"], {0: 3})


@pytest.mark.exhaustive
def test_clients_leave_a_broker_that_has_lost_the_database(cluster, client, topic):
    topic.push(b"a")
    with cluster.nodes[0].back.outage():
        topic.push(b"b")
        assert values(topic) == [b"a", b"b"]


@pytest.mark.exhaustive
def test_clients_leave_a_broker_that_is_silent(cluster, client, topic):
    topic.push(b"a")
    cluster.nodes[0].process.send_signal(signal.SIGSTOP)
    topic.push(b"b")
    cluster.nodes[0].process.send_signal(signal.SIGCONT)
    cluster.settle()
    assert values(topic) == [b"a", b"b"]
