"""The table of requests and responses, against kafka-python's classes, which follow Kafka's own definitions."""

import random
import re
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from jjq.server.kafka import messages
from jjq.server.kafka.codes import ProtocolError
from tests.support.kafka import BY_NAME, build, frame

BITS = {"int8": 8, "int16": 16, "int32": 32, "int64": 64}


def random_value(chance, field, version, nulls):
    if nulls and field.nullable_for_version_q(version) and chance.random() < 0.3:
        return None
    if field.is_struct_array():
        return [random_struct(chance, field, version) for _ in range(chance.randrange(3))]
    if field.is_array():
        return [random_value(chance, field.array_of, version, False) for _ in range(chance.choice([0, 1, 130]))]
    if bits := BITS.get(field.type_str):
        return chance.getrandbits(bits) - (1 << bits - 1)
    size = chance.choice([0, 1, 63, 127, 200])
    return {"bool": size > 1, "string": "é" * size, "uuid": uuid.UUID(int=size + 1)}.get(
        field.type_str, chance.randbytes(size)
    )


def random_struct(chance, parent, version):
    """Some fields are left out, and so get their defaults."""
    fields = [each for each in parent.untagged_fields(version) if each.type_str != "bitfield"]
    chosen = [each for each in fields if each is fields[0] or chance.random() < 0.7]
    return {each.name: random_value(chance, each, version, True) for each in chosen}


def assert_same(found, expected, fields):
    for field in fields:
        ours, theirs = getattr(found, field.name), getattr(expected, field.name)
        if field.fields and theirs:
            for pair in zip(ours, theirs, strict=True):
                assert_same(*pair, field.fields)
        else:
            assert ours == ((theirs or uuid.UUID(int=0)).bytes if field.kind == "uuid" else theirs), field.name


def with_plain_ids(value):
    if isinstance(value, dict):
        return {name: with_plain_ids(each) for name, each in value.items()}
    if isinstance(value, list):
        return list(map(with_plain_ids, value))
    return value.bytes if isinstance(value, uuid.UUID) else value


@pytest.mark.parametrize("name", BY_NAME)
def test_every_version_agrees_with_kafka_python(name):
    chance, theirs = random.Random(name), BY_NAME[name]
    assert theirs.key == theirs.request.API_KEY
    for version in list(range(theirs.min_version, theirs.max_version + 1)) * 12:
        data = frame(name, version, 7, **random_struct(chance, theirs.request._struct, version))[4:]
        request = messages.decode(data)
        flexible = theirs.request.flexible_version_q(version)
        assert_same(request.body, theirs.request.decode(data[14 + flexible :], version=version), request.api.request)

        reply = random_struct(chance, theirs.response._struct, version)
        header = (7).to_bytes(4) + bytes(flexible and name != "ApiVersions")
        expected = header + bytes(build(theirs.response, reply).encode(version=version))
        assert messages.encode(request, with_plain_ids(reply)) == len(expected).to_bytes(4) + expected


def test_bytes_may_be_given_in_pieces():
    request = messages.decode(frame("SyncGroup")[4:])
    pieces = messages.encode(request, {"assignment": [b"ab", memoryview(b"cde"), b""]})
    assert pieces == messages.encode(request, {"assignment": b"abcde"})


def test_null_is_refused_in_a_version_that_does_not_allow_it():
    data = frame("OffsetFetch", 2, topics=None)[4:]
    assert messages.decode(data).body.topics is None
    with pytest.raises(ProtocolError):
        messages.decode(data[:3] + b"\1" + data[4:])


def test_unknown_tagged_fields_are_skipped():
    data = frame("OffsetFetch", 7, group_id="g", require_stable=True)[4:]
    tags = b"\2\x09\3abc\x0a\0"
    body = messages.decode(data[:14] + tags + data[15:-1] + tags).body
    assert (body.group_id, body.require_stable) == ("g", True)


@pytest.mark.slow
def test_broker_does_not_need_kafka_python():
    program = "import sys; sys.modules['kafka'] = None; import jjq.server.kafka.server"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_reference_lists_every_request_with_its_versions():
    text = (Path(__file__).parents[3] / "docs" / "reference" / "kafka.md").read_text(encoding="utf-8")
    listed = re.findall(r"`(\w+)` (\d+)(?:\N{EN DASH}(\d+))?(?:,| \|)", text.partition("## Topic settings")[0])
    found = {name: (int(first), int(last or first)) for name, first, last in listed}
    assert found == {api.name: (api.min_version, api.max_version) for api in messages.APIS.values()}
