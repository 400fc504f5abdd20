"""Consumers' long calls move to further connections, so that a proxy's limit on calls never delays a push."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import jjq
from jjq.client import brokers, connection
from jjq.server.settings import ServerSettings
from tests.support import services
from tests.support.cluster import running_cluster
from tests.support.flight import start  # noqa: F401 - a fixture
from tests.support.proxy import proxy
from tests.support.service_fixtures import required
from tests.support.shared import wait_until

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/services.md"


class Nginx(services.Server):
    """Runs the guide's example in front of the broker on the port `target`."""

    program = "nginx"

    def __init__(self, target):
        super().__init__()
        self._target = target

    def prepare(self):
        example = re.search(r"```nginx\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)[1]
        example, listens = re.subn(r"listen \d+", f"listen 127.0.0.1:{self.port}", example)
        example, targets = re.subn(r"grpc://[^;]+", f"grpc://127.0.0.1:{self._target}", example)
        assert listens == targets == 1
        paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} {example} }}"
        (self.directory / "nginx.conf").write_text(text)

    def arguments(self):
        return ["-p", str(self.directory), "-c", "nginx.conf", "-e", "stderr"]


@contextlib.contextmanager
def waiting(store, count):
    """Let that many subscribers wait, and afterwards check that each gets the next record."""
    topic, client = store.create_topic("ticks", sync="none"), store.backend.connection
    subscribers = [store.create_subscriber("ticks") for _ in range(count)]
    with ThreadPoolExecutor(count) as pool:
        polls = [pool.submit(subscriber.poll, 1, 120) for subscriber in subscribers]
        try:
            wait_until(lambda: sum(calls_of(client._link)) >= count or any(poll.done() for poll in polls))
            yield
        finally:
            topic.push(b"tick")
        assert [poll.result()[0].value for poll in polls] == [b"tick"] * count


def calls_of(link):
    return [len(each.consumer_calls) for each in (link, *link._spares)]


@pytest.mark.slow
@pytest.mark.parametrize("has_streams", [True, False])
def test_each_connection_carries_a_limited_number_of_consumers(start, monkeypatch, has_streams):  # noqa: F811
    monkeypatch.setattr(brokers, "_CONSUMER_CALLS", 2)
    with proxy(start()[1]) as relay, jjq.connect(relay.url) as store:
        store.backend.connection._streams.is_offered = has_streams
        with waiting(store, 5):
            assert calls_of(link := store.backend.connection._link) == [2, 2, 1]
        assert relay.connections == 3
    assert calls_of(link) == [0, 0, 0]


def test_pushes_to_many_topics_leave_room_for_calls_on_the_connection(start, monkeypatch):  # noqa: F811
    monkeypatch.setattr(brokers, "_CONSUMER_CALLS", 2)
    monkeypatch.setattr(brokers, "_PUSH_CALLS", 1)
    monkeypatch.setattr("jjq.client.log.AppendStreams.close_idle.__defaults__", (600,))
    with proxy(start()[1]) as relay, jjq.connect(relay.url) as store:
        topics, link = [store.create_topic(name, sync="none") for name in "abcd"], store.backend.connection._link
        assert [topic.push(b"x").offset for topic in topics * 2] == [0] * 4 + [1] * 4
        assert (len(link.push_calls), calls_of(link), relay.connections) == (1, [2, 1], 2)
    assert (len(link.push_calls), calls_of(link)) == (0, [0, 0])


def test_nginx_example_leaves_the_default_ports_to_the_broker(tmp_path):
    defaults = ServerSettings(store=tmp_path)
    port = int(re.search(r"```nginx\n.*?listen (\d+)", GUIDE.read_text(encoding="utf-8"), re.DOTALL)[1])
    assert port not in (defaults.flight_port, defaults.http_port, 9092, 4150)


@pytest.mark.exhaustive
def test_push_passes_nginx_while_150_subscribers_wait(start, monkeypatch):  # noqa: F811
    monkeypatch.setattr(connection, "_WAIT_S", 30.0)
    (server, port), states = start(), []
    with required(Nginx, port) as nginx, jjq.connect(f"jjq://127.0.0.1:{nginx.port}", on_state=states.append) as store:
        orders = store.create_topic("orders")
        with waiting(store, 150):
            orders.push(bytes(2 << 20))  # more than nginx accepts by default
            store.backend.connection.ping()
            assert not any(operation == "poll" for operation, _ in server.requests.answer_counts)
        assert (orders.offsets()[0].end, states) == (1, ["connected"])


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("strays", [1, 1000])
def test_further_connections_through_a_load_balancer_reach_the_same_broker(
    database, bucket, tmp_path, monkeypatch, strays
):
    monkeypatch.setattr(brokers, "_CONSUMER_CALLS", 2)
    with running_cluster(database, bucket, tmp_path, size=2) as cluster, proxy(cluster.nodes[0].port) as balancer:
        hello, states = brokers.BrokerLink.hello, []

        def balanced(link, options):
            balancer.target = cluster.nodes[0 < balancer.connections <= strays].port
            return hello(link, options)

        monkeypatch.setattr(brokers.BrokerLink, "hello", balanced)
        with jjq.connect(balancer.url, on_state=states.append) as store:
            with waiting(store, 3):
                assert calls_of(store.backend.connection._link) == ([2, 1] if strays == 1 else [3])
            assert states == ["connected"]
