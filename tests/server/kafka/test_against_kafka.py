"""Each scenario runs on jjq and on Apache Kafka, and must give the same result."""

import contextlib
import json
import sys
from fnmatch import fnmatch

import pytest
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AclOperation, ConfigResource, NewPartitions, NewTopic

import jjq
from jjq.server.kafka.codes import Code
from jjq.server.kafka.configs import APPEND, SUBTRACT
from tests.bench import kafka as bench
from tests.bench.kafka.artifacts import Missing, fetch
from tests.bench.run import CACHE
from tests.server.kafka.responses import HARMLESS, Responses
from tests.support.kafka import BY_NAME, WAIT_S, Clients, batch, consume, deliver, records_in, until
from tests.support.kafka_admin import EVERY_SETTING, Admin
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_consumer_groups import INVALID_JOINS
from tests.support.kafka_consumer_groups import Member as ConsumerMember
from tests.support.kafka_tools import QUICK_START, TOOLS, create_topic, java_command, output_of
from tests.support.programs import MissingProgram, cached
from tests.support.real_kafka import FOREVER, PROGRAMS, build_franz, committed, kafka_address, on_both
from tests.support.service_fixtures import required
from tests.support.tables import pass_history

__all__ = ["kafka_address", "on_both"]

pytestmark = pytest.mark.exhaustive

START_MS = 1_700_000_000_000


def test_verifiable_producer_and_consumer(on_both):
    java = [*required(java_command, TOOLS), *QUICK_START]

    def events(tool, clients, topic, *arguments):
        command = [*java, f"org.apache.kafka.tools.{tool}", "--bootstrap-server", clients.address, "--topic", topic]
        return [json.loads(line) for line in output_of([*command, "--max-messages", 3000, *arguments]).splitlines()]

    def records(found, name):
        return sorted((e["partition"], e["offset"], e["key"], e["value"]) for e in found if e["name"] == name)

    def scenario(clients, topic):
        sent = events("VerifiableProducer", clients, topic, "--repeating-keys", 50)
        read = events("VerifiableConsumer", clients, topic, "--group-id", topic, "--verbose")
        return records(sent, "producer_send_success"), records(read, "record_data"), committed(clients, topic, topic)

    sent, read, offsets = on_both(scenario)
    assert read == sent
    assert sorted(int(each[3]) for each in read) == list(range(3000))
    assert sum(offsets) == 3000


def test_franz_go(on_both, tmp_path):
    program = required(build_franz, tmp_path / "franz")

    def scenario(clients, topic):
        seen = json.loads(output_of([program, clients.address, topic, 1000]))
        read = sorted(seen["read"], key=lambda each: each["timestamp"])
        return seen["sent"], read, committed(clients, topic, topic)

    sent, read, offsets = on_both(scenario)
    assert read == sent
    assert [each["timestamp"] - START_MS for each in read] == list(range(1000))
    assert sum(offsets) == 1000


def test_node_consumer_of_two_topics_reads_each_record_once(on_both, request):
    command = [required(cached, "node"), PROGRAMS / "node_client.cjs", required(cached, "@platformatic/kafka")]
    names = [request.node.name, "second-of-node"]

    def scenario(clients, topic):
        create_topic(clients.address, names[1], 3)
        read = json.loads(output_of([*command, clients.address, 9, *names], timeout=3 * WAIT_S))
        return sorted(read), [committed(clients, topic, name) for name in names]

    assert on_both(scenario) == (sorted([name, f"{name} {n}"] for name in names for n in range(9)), [[3, 3, 3]] * 2)


def test_fields_of_the_newest_responses_equal_kafkas(broker, kafka_address):
    def fields(address):
        clients = Clients(address, broker.opened)
        create_topic(address, "fields", 1, **FOREVER)
        wire = clients.wire()
        until(lambda: not wire.fetch("fields", 0).error_code)
        return Responses(clients, "fields").fields

    ours, kafkas = fields(broker.address), fields(kafka_address)
    assert BY_NAME.keys() - {path.partition("(")[0] for path in ours} == {"SaslHandshake", "SaslAuthenticate"}
    different = {path: (value, kafkas[path]) for path, value in ours.items() if kafkas.get(path, value) != value}
    for case in ("", "no group"):  # jjq's groups have no settings to describe or alter
        own, others = different.pop(f"DescribeGroups({case}).groups.authorized_operations")
        assert own == others - {AclOperation.DESCRIBE_CONFIGS.value, AclOperation.ALTER_CONFIGS.value}
    assert {path: pair for path, pair in different.items() if not any(fnmatch(path, each) for each in HARMLESS)} == {}


def spark_environment():
    try:
        return bench.environment(fetch(CACHE)) | {"PYSPARK_PYTHON": sys.executable}
    except Missing as error:
        raise MissingProgram(str(error)) from error


@pytest.mark.spark
def test_spark_connector(broker, kafka_address, tmp_path):
    addresses = (broker.address, kafka_address)
    for address in addresses:
        create_topic(address, "spark", 3, **FOREVER)
    command = [sys.executable, PROGRAMS / "spark_connector_job.py", tmp_path, "spark", *addresses]
    output = output_of(command, env=required(spark_environment), cwd=tmp_path)
    ours, kafkas = json.loads(output.splitlines()[-1])
    assert ours == kafkas

    def keys(rows):
        return sorted(int(row[3]) for row in rows)

    assert [keys(each) for each in ours["stream"]] == [list(range(60)), list(range(60, 90))]
    assert [keys(each) for each in ours["resumed"]] == [list(range(90, 120))]
    assert keys(ours["all"]) == list(range(120))
    assert keys(ours["from offsets"]) == [116, 117, 119]
    assert keys(ours["from a time"]) == list(range(90, 120))


def test_records_and_seeks(on_both):
    times = [10, 30, 20, 50, 40]
    values = [None, b"", b"a", bytes(range(256)), b"b" * 100_000]

    def scenario(clients, topic):
        messages = [
            {"partition": 0, "key": key, "value": value, "timestamp": START_MS + time, "headers": [("h", value)] * 2}
            for key, value, time in zip(reversed(values), values, times, strict=True)
        ]
        assert not any(error for error, _ in deliver(clients.producer(), topic, messages))
        consumer = clients.consumer(topic)
        consumer.assign([TopicPartition(topic, 0, 0)])
        read = [(m.offset(), m.key(), m.value(), m.timestamp(), m.headers()) for m in consume(consumer, 5)]
        seeks = [
            consumer.offsets_for_times([TopicPartition(topic, 0, START_MS + time)], WAIT_S)[0].offset
            for time in (0, 10, 15, 20, 35, 50, 51)
        ]
        return read, seeks, consumer.get_watermark_offsets(TopicPartition(topic, 0), WAIT_S)

    read, seeks, watermarks = on_both(scenario)
    assert ([each[2] for each in read], seeks, watermarks) == (values, [0, 0, 1, 1, 3, 3, -1], (0, 5))


def test_sequence_numbers_and_refusals(on_both):
    def scenario(clients, topic):
        wire = clients.wire()
        reply = until(lambda: (r := wire.call("InitProducerId", transactional_id=None)).error_code == 0 and r)

        def send(epoch, sequence):
            answer = wire.produce(topic, batch([b"a", b"b"], producer=(reply.producer_id, epoch, sequence)))
            return answer.error_code or ("at", answer.base_offset)

        damaged = batch([b"abc"]).replace(b"abc", b"abd")
        return {
            "first, second and first again": [send(0, 0), send(0, 2), send(0, 0)],
            "gap": send(0, 6),
            "new epoch": [send(1, 4), send(1, 0)],
            "old epoch": send(0, 4),
            "checksum": wire.produce(topic, damaged).error_code,
            "unknown partition": [wire.produce(topic, batch([b"a"]), 3).error_code, wire.fetch(topic, 0, 3).error_code],
            "past the end": wire.fetch(topic, 7).error_code,
        }

    gap = Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert list(on_both(scenario).values()) == [
        [("at", 0), ("at", 2), ("at", 0)],
        gap,
        [gap, ("at", 4)],
        Code.INVALID_PRODUCER_EPOCH,
        Code.CORRUPT_MESSAGE,
        [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2,
        Code.OFFSET_OUT_OF_RANGE,
    ]


def test_first_joins_static_leaders_and_foreign_epochs(on_both):
    def scenario(clients, topic):
        wire = clients.wire()
        until(lambda: not wire.call("FindCoordinator", key="g").error_code and not wire.commit("g", topic, 0))
        offsets = []
        for epoch in (-1, 0, 7):
            assert wire.commit("g", topic, 90, epoch=epoch) == 0
            reply = wire.call("OffsetFetch", 7, group_id="g", topics=[{"name": topic, "partition_indexes": [0]}])
            offsets.append(reply.topics[0].partitions[0])
        first = wire.call("JoinGroup", group_id="g", member_id="", **Member(clients, topic).fields)
        old, restarts = Member(clients, topic, instance="a").settle(), []
        for version in (5, 9):
            new = Member(clients, topic, instance="a", version=version)
            reply = new.join()
            restarts.append((reply.leader == new.id, len(reply.members), reply.skip_assignment, new.sync().assignment))
        return {
            "offsets": [each.committed_offset for each in offsets],
            "no epoch": offsets[0].committed_leader_epoch,
            "first join": (first.error_code, bool(first.member_id)),
            "restarts": restarts,
            "generations after a restart": [new.generation - old.generation],
        }

    assert list(on_both(scenario).values()) == [
        [90] * 3,
        -1,
        (Code.MEMBER_ID_REQUIRED, True),
        [(False, 0, False, b"all"), (True, 1, True, b"all")],
        [0],
    ]


def outcome(futures):
    try:
        next(iter(futures.values())).result(WAIT_S)
    except KafkaException as error:
        return error.args[0].code()
    return Code.NONE


def test_administration(on_both):
    def scenario(clients, topic):
        admin, consumer = clients.admin(), clients.consumer(topic)
        deliver(clients.producer(), topic, [{"value": b"a", "partition": 0}])
        consumer.subscribe([topic])
        consumer.commit(consume(consumer, 1)[0], asynchronous=False)
        group = admin.describe_consumer_groups([topic])[topic].result(WAIT_S)
        (config,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {
            "group": (group.state.name, [len(each.assignment.topic_partitions) for each in group.members]),
            "offsets": committed(clients, topic, topic),
            "config": [config.result(WAIT_S)[name].value for name in ("retention.ms", "cleanup.policy")],
            "commit of a stranger": clients.wire().commit(topic, topic, 0, "stranger", 1),
            "group in use": outcome(admin.delete_consumer_groups([topic])),
            "unknown group": outcome(admin.delete_consumer_groups(["unknown"])),
            "existing topic": outcome(admin.create_topics([NewTopic(topic, 1, 1)])),
            "bad name": outcome(admin.create_topics([NewTopic("a b", 1, 1)])),
            "bad config": outcome(admin.create_topics([NewTopic("new", 1, 1, config={"retention.ms": "soon"})])),
            "replicas": outcome(admin.create_topics([NewTopic("new", 1, 3)])),
            "fewer partitions": outcome(admin.create_partitions([NewPartitions(topic, 2)])),
            "unknown topic": outcome(admin.delete_topics(["unknown"])),
        }

    group, offsets, config, *refusals = on_both(scenario).values()
    assert (group, offsets[0], config) == (("STABLE", [3]), 1, ["-1", "delete"])
    assert Code.NONE not in refusals


@pytest.mark.spark
@pytest.mark.timeout(900)
def test_the_mirror_job_copies_records_from_kafka_and_back(kafka_address, tmp_path):
    def mirror(direction, topic, output):
        command = [sys.executable, PROGRAMS.parents[2] / "spark_jobs" / "mirror.py", direction]
        command += ["--bootstrap-servers", kafka_address, "--store", tmp_path / "store", "--topic", topic]
        command += ["--output", output, "--checkpoint", tmp_path / direction]
        output_of(command, env=required(spark_environment), cwd=tmp_path)

    def fields(message):
        return message.key(), message.value(), message.headers() or None

    sent = [(b"k", b"a", [("h", b"1"), ("h", b"2")]), (None, b"b", None), (b"k", None, None)]
    for name in ("mirror-in", "mirror-out"):
        create_topic(kafka_address, name, 1, **FOREVER)
    with contextlib.ExitStack() as opened:
        clients = Clients(kafka_address, opened)
        producer = clients.producer()
        for number, (key, value, headers) in enumerate(sent):
            producer.produce("mirror-in", value, key, headers=headers, timestamp=START_MS + number)
        assert producer.flush(WAIT_S) == 0
        mirror("from-kafka", "mirror-in", "copy")
        with jjq.open(tmp_path / "store", maintenance=False) as store:
            times = store.topic("copy").read(metadata=["_timestamp"]).read_all()["_timestamp"]
            assert times.cast("int64").to_pylist() == [(START_MS + number) * 1000 for number in range(3)]
        mirror("to-kafka", "copy", "mirror-out")
        consumer = clients.consumer("mirror")
        consumer.assign([TopicPartition("mirror-out", 0, 0)])
        assert [fields(each) for each in consume(consumer, 3)] == sent


def test_settings_and_deletion_of_records(on_both):
    def scenario(clients, topic):
        admin, other = Admin(clients.wire()), f"{topic}-configured"
        created = admin.create(other, EVERY_SETTING)
        until(lambda: admin.overrides(other))
        found = {"created": created, "names": sorted(admin.described(other)), "given": admin.overrides(other)}
        found["subtracted"] = admin.alter(other, ("cleanup.policy", SUBTRACT, "delete"))
        until(lambda: admin.described(other)["cleanup.policy"] == "compact")
        found["compacted"] = until(lambda: (r := admin.delete_records(other, {0: 0}))[0][0] not in (3, 6) and r)
        found["not a list"] = admin.alter(other, ("retention.ms", APPEND, "1"))
        found["replaced"] = admin.replace(other, {"segment.ms": "5000"})
        until(lambda: admin.overrides(other) == {"segment.ms": "5000"})
        messages = [{"partition": p, "value": b"a", "timestamp": START_MS + t} for p in range(2) for t in (1, 9, 9, 2)]
        deliver(clients.producer(), topic, messages)
        asked = [{"name": topic, "partitions": [{"partition_index": p, "timestamp": -3} for p in (0, 2)]}]
        highest = clients.wire().call("ListOffsets", topics=asked).topics[0].partitions
        found["highest"] = sorted((each.partition_index, each.offset, each.timestamp) for each in highest)
        found["deleted"] = [admin.delete_records(topic, each) for each in ({0: 3, 1: -1, 2: 1}, {0: 1})]
        return found

    found = on_both(scenario)
    assert (found["given"], found["highest"]) == (EVERY_SETTING, [(0, 1, START_MS + 9), (2, -1, -1)])
    assert found["deleted"] == [{0: (0, 3), 1: (0, 4), 2: (Code.OFFSET_OUT_OF_RANGE, -1)}, {0: (0, 3)}]


def test_compaction_keeps_tombstones_and_finds_records_by_time(on_both, broker):
    def scenario(clients, topic):
        wire, admin = clients.wire(), Admin(clients.wire())
        settings = {"cleanup.policy": "compact", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0.0"}
        assert admin.replace(topic, settings) == Code.NONE
        until(lambda: admin.overrides(topic) == settings)
        written = [(b"a", b"1"), (b"b", b"1"), (b"c", b"1"), (b"a", None), (b"c", b"2"), (b"d", None)]
        for number, (key, value) in enumerate(written):  # the timestamps make Kafka start a segment for each
            assert wire.produce(topic, batch([value], keys=[key], timestamp=START_MS + 5000 * number)).error_code == 0
        if clients.address == broker.address:
            broker.store.alter_topic(topic, history="1 day")
            pass_history(broker.store, topic)
        until(lambda: not {0, 2} & {r.offset for at in (0, 2) for r in records_in(wire.fetch(topic, at).records)})
        consumer, partition = clients.consumer(topic), TopicPartition(topic, 0, 0)
        consumer.assign([partition])
        found = [(each.offset(), each.key(), each.value()) for each in consume(consumer, 4)]
        times = [TopicPartition(topic, 0, START_MS + 5000 * number) for number in range(7)]
        seeks = [consumer.offsets_for_times([each], WAIT_S)[0].offset for each in times]
        return found, seeks, consumer.position([partition])[0].offset, consumer.get_watermark_offsets(partition, WAIT_S)

    kept = [(1, b"b", b"1"), (3, b"a", None), (4, b"c", b"2"), (5, b"d", None)]
    assert on_both(scenario) == (kept, [1, 1, 3, 3, 4, 5, -1], 6, (0, 6))


def test_java_and_python_clients_hide_the_marker_at_the_end_of_a_base(broker):
    topic = broker.store.create_topic("t", cleanup_policy="compact", history="1 day")
    topic.push_many([b"kept", b"deleted", None], keys=["a", "b", "b"])
    pass_history(broker.store)
    tool = [*required(java_command, TOOLS), *QUICK_START, "org.apache.kafka.tools.consumer.ConsoleConsumer"]
    flags = ["--topic", "t", "--group", "g", "--from-beginning", "--isolation-level", "read_committed"]
    output = output_of([*tool, "--bootstrap-server", broker.address, *flags, "--timeout-ms", 15_000])
    assert (output.split(), broker.wire().committed("g", "t")) == (["kept"], 3)
    consumer = broker.python_consumer("t")
    assert [each.value for own in consumer.poll(WAIT_S * 1000).values() for each in own] == [b"kept"]
    assert [consumer.position(each) for each in consumer.assignment()] == [3]


def test_heartbeats_of_the_consumer_protocol(on_both):
    def scenario(clients, topic):
        first, second, successor = (
            ConsumerMember(clients, topic, [topic], instance_id=name, server_assignor="range") for name in "aba"
        )
        until(lambda: not first.wire.call("FindCoordinator", key=topic).error_code and first.beat() == [0, 1, 2])
        stranger = ConsumerMember(clients, topic, [topic])
        seen = {"invalid": [stranger.beat(**fields) for fields, _ in INVALID_JOINS], "join": second.beat()}
        until(lambda: first.beat() == [0, 1])
        seen["revoking"] = first.beat(topic_partitions=None), second.beat(), first.describe().group_state
        seen["last commit"] = first.commit(2, topic=topic)
        seen["lost replies"] = first.send().error_code, first.beat(), second.send().error_code, second.beat()
        seen["wrong epoch"] = first.beat(member_epoch=99), first.commit(epoch=99, topic=topic)
        seen["stranger"] = stranger.commit(epoch=1, topic=topic), stranger.wire.commit(topic, topic, 0)
        seen["static"] = successor.beat(), first.send(member_epoch=-2).member_epoch, successor.beat(), first.beat()
        group = second.describe()
        fields = (
            "instance_id",
            "rack_id",
            "client_host",
            "subscribed_topic_names",
            "subscribed_topic_regex",
            "member_type",
        )
        seen["members"] = sorted([getattr(member, name) for name in fields] for member in group.members)
        seen["group"] = group.group_state, group.assignor_name, second.send().heartbeat_interval_ms
        seen["old request"] = second.wire.call("DescribeGroups", groups=[topic]).groups[0].group_state
        seen["absent"] = ConsumerMember(clients, "absent").describe().error_code
        return seen

    assert on_both(scenario)["static"] == (Code.UNRELEASED_INSTANCE_ID, -2, [0, 1], Code.FENCED_INSTANCE_ID)
