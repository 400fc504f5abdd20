"""`group.protocol=consumer` with Java, librdkafka and franz-go, and compared with Apache Kafka."""

import contextlib
import subprocess
import sys
from collections import Counter

import pytest
from confluent_kafka.admin import NewPartitions

from tests.bench.kafka.artifacts import SERVER
from tests.bench.kafka.broker import formatted, listens
from tests.support.kafka import Clients, consume, deliver, until
from tests.support.kafka_tools import QUICK_START, TOOLS, create_topic, downloaded, java_command, output_of, running
from tests.support.ports import free_port
from tests.support.real_kafka import PROGRAMS, build_franz, committed
from tests.support.service_fixtures import required

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]


class Servers(Clients):
    def __init__(self, commands, opened, log):
        super().__init__(",".join(f"127.0.0.1:{port}" for port in commands), opened)
        self._commands, self._log = commands, log
        self._processes = {port: self._start(port) for port in commands}

    def _start(self, port):
        process = self.opened.enter_context(running(self._commands[port], self._log))
        until(lambda: listens(port))
        return process

    def kill_coordinator(self, group):
        """The only server is started again."""
        port = self.wire().call("FindCoordinator", key=group).port
        self._processes[port].kill()
        self._processes[port].wait()
        if len(self._commands) == 1:
            self._start(port)


@pytest.fixture(params=["two jjq brokers", "Kafka"])
def servers(request, tmp_path):
    ports = [free_port(), free_port()]
    if request.param == "Kafka":
        java, *arguments = formatted(tmp_path, required(downloaded, SERVER), *ports, ports[0])
        commands = {ports[0]: [java, QUICK_START[0], *arguments]}
    else:
        serve = [sys.executable, "-m", "jjq", "serve", "--store", request.getfixturevalue("shared").url, "--no-http"]
        commands = {port: [*serve, "--flight-port=0", f"--kafka-port={port}"] for port in ports}
    with contextlib.ExitStack() as opened:
        yield Servers(commands, opened, tmp_path / "servers.log")


def replay(log):
    """Return the members' partition counts and the values read. No partition may be lost or have two owners."""
    owners, values = {}, []
    for member, event, number in map(str.split, log.read_text().split("\n")[:-1]):
        if event == "read":
            values.append(int(number))
        elif event == "assigned":
            assert owners.setdefault(number, member) == member
        else:
            assert (event, owners.pop(number)) == ("revoked", member)
    return sorted(Counter(owners.values()).values()), sorted(values)


def test_three_clients_share_a_group_through_joins_growth_a_crash_and_leaves(servers, tmp_path):
    log, members, sent = tmp_path / "events", [], []
    java = [*required(java_command, TOOLS), *QUICK_START]
    programs = [
        [*java, PROGRAMS / "GroupMember.java"],
        [required(build_franz, tmp_path / "franz", "./member")],
        [sys.executable, PROGRAMS / "group_member.py"],
    ]

    def expect(shares):
        until(lambda: replay(log)[0] == shares)
        records = [{"partition": number, "value": str(len(sent) + number)} for number in range(sum(shares))]
        assert not any(error for error, _ in deliver(servers.producer(), "t", records))
        sent.extend(int(record["value"]) for record in records)
        until(lambda: set(replay(log)[1]) == set(sent))
        assert replay(log) == (shares, sent)

    create_topic(servers.address, "t", 6)
    for program, shares in zip(programs, ([6], [3, 3], [2, 2, 2]), strict=True):
        with log.open("ab") as output:
            members.append(subprocess.Popen([*program, servers.address, "t"], stdin=subprocess.PIPE, stdout=output))
        servers.opened.callback(servers.opened.enter_context(members[-1]).kill)
        expect(shares)
    servers.admin().create_partitions([NewPartitions("t", 9)])["t"].result()
    expect([3, 3, 3])

    described = servers.admin().describe_consumer_groups(["t"])["t"].result()
    assert (described.type.name, described.partition_assignor, len(described.members)) == ("CONSUMER", "uniform", 3)
    tool = [*java, "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", "--bootstrap-server", servers.address]
    assert output_of([*tool, "--describe", "--group", "t", "--state"]).split()[-3:] == ["uniform", "Stable", "3"]

    servers.kill_coordinator("t")
    expect([3, 3, 3])
    for member, shares in zip(members, ([4, 5], [9], []), strict=True):
        member.communicate(b"\n")
        assert member.returncode == 0
        expect(shares)
    assert committed(servers, "t", "t") == [7] * 3


def test_librdkafka_member_follows_a_swap_and_a_new_subscription(serve, monkeypatch):
    monkeypatch.setattr(
        "jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 2.0
    )  # the default, which gives each topic a new epoch
    broker = serve(group_session_timeout_s=9)
    store, consumer = broker.store, broker.consumer("g", {"group.protocol": "consumer"})
    for name in "tu":
        store.create_topic(name).push(name)
    consumer.subscribe(["t"])
    assert consume(consumer, 1)[0].value() == b"t"
    (draft := store.draft_topic("t")).push_many([b"a", b"b"])
    store.swap_topic(draft)
    assert [message.value() for message in consume(consumer, 2)] == [b"a", b"b"]
    consumer.subscribe(["u"])
    until(lambda: consume(consumer, 1)[0].value() == b"u")
    assert store.group("g").members[0].partitions == {"u": [0]}


@contextlib.contextmanager
def java_member(broker, log, **properties):
    """Yield a function that lists the values that it has read."""
    options = [f"-D{name}={value}" for name, value in properties.items()]
    command = [
        *required(java_command, SERVER),
        *QUICK_START,
        *options,
        PROGRAMS / "GroupMember.java",
        broker.address,
        "t",
    ]
    with log.open("wb") as output, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output) as process:
        try:
            yield lambda: [line.split()[2] for line in log.read_text().split("\n")[:-1] if " read " in line]
            process.communicate(b"\n")
            assert process.returncode == 0
        finally:
            process.kill()


@pytest.mark.parametrize("client", ["java", "librdkafka"])
@pytest.mark.parametrize(("old", "new"), [("classic", "consumer"), ("consumer", "classic")])
def test_rolling_change_of_protocol_hands_over_without_an_error(broker, tmp_path, caplog, client, old, new):
    topic = broker.store.create_topic("t")
    topic.push(b"before")
    first = broker.consumer("t", {"group.protocol": old})
    first.subscribe(["t"])
    first.commit(consume(first, 1)[0], asynchronous=False)
    if client == "java":
        read = broker.opened.enter_context(java_member(broker, tmp_path / "events", protocol=new))
    else:
        second = broker.consumer("t", {"group.protocol": new})
        second.subscribe(["t"])

        def read():
            return [message.error() or message.value().decode() for message in second.consume(1, 0.1)]

    until(lambda: read() or caplog.text.count(f"group.protocol={old}") == 2)  # the warnings are ten seconds apart
    assert read() == []
    first.close()
    topic.push(b"after")
    assert until(read) == ["after"]


def test_java_member_with_a_pattern_continues_after_a_topic_is_replaced_or_deleted(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 2.0
    )  # the default, which gives each topic a new epoch
    broker = serve(auto_create=False)
    store = broker.store
    store.create_topic("t").push(b"old")
    with java_member(broker, tmp_path / "events", pattern="t.*") as read:
        until(lambda: read() == ["old"])
        (draft := store.draft_topic("t")).push(b"new")
        store.swap_topic(draft)
        until(lambda: "new" in read())
        store.delete_topic("t")  # until its next heartbeat, the member asks for the metadata of this topic's ID
        store.create_topic("t2").push(b"other")
        until(lambda: "other" in read())
