"""Valid and damaged record batches and requests of Kafka's protocol."""

import struct

from crc32c import crc32c
from kafka.record.default_records import DefaultRecordBatchBuilder

from tests.support.kafka import BY_NAME, batch, frame


def random_records(chance, count):
    def data():
        return chance.choice([None, chance.randbytes(chance.choice([0, 1, 63, 64, 200, 8191, 8192]))])

    def headers():
        return [(chance.choice(["", "a", "é"]), data()) for _ in range(chance.choice([0, 0, 1, 3]))] or None

    return [
        (chance.choice([0, 1 << 40, 1 << 41]) + chance.randrange(99), data(), data(), headers()) for _ in range(count)
    ]


def built(records):
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for i, (timestamp, key, value, headers) in enumerate(records):
        builder.append(i, timestamp, key, value, headers or [])
    return bytes(builder.build())


def sealed(data):
    """Correct a batch's length and checksum."""
    return data[:8] + struct.pack(">i", len(data) - 12) + data[12:17] + struct.pack(">I", crc32c(data[21:])) + data[21:]


def mutated(chance, data):
    data = bytearray(data)
    for _ in range(chance.randint(1, 3)):
        at = chance.randrange(len(data) + 1)
        new = chance.choice([chance.randbytes(1), b"", b"\xff" * 4, b"\x7f\xff\xff\xff", b"\xff" * 12, b"\0", b"\1"])
        data[at : at + chance.choice([0, len(new), 1, 10_000])] = new
    return bytes(data)


def example(field):
    """A value for a field in which every array has elements."""
    if field.is_struct_array():
        return [{name: example(each) for name, each in field.fields.items() if not each.is_struct()}] * 2
    if field.is_array():
        return [example(field.array_of)] * 2
    return {"string": "t", "bytes": b"xy", "records": batch([b"v"]), "uuid": None}.get(field.type_str, 1)


def example_frames():
    for name, api in BY_NAME.items():
        fields = {field: example(each) for field, each in api.request.fields.items() if not each.is_struct()}
        yield from (frame(name, version, **fields)[4:] for version in range(api.min_version, api.max_version + 1))
