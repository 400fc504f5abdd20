"""`pyspark_jjq.decode` on frames with Kafka's columns."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import pytest

import jjq
import pyspark_jjq
from pyspark_jjq.versions import SPARK
from tests.pipes.decoding import encoded
from tests.support import protobuf
from tests.support.registry import record, serialized, serving

pytestmark = [pytest.mark.spark, pytest.mark.slow]

KAFKA = "key binary, value binary, topic string, partition int, offset long, timestamp timestamp, timestampType int"
TIME = datetime(2024, 1, 1)  # noqa: DTZ001 - Spark's rows have local times


def frame_of(spark, values, keys=None):
    rows = [(keys and keys[n], encoded(each), "t", 0, n, TIME, 0) for n, each in enumerate(values)]
    return spark.createDataFrame(rows, KAFKA)


def test_json_columns_are_inferred_over_all_partitions(spark):
    values = [
        {"id": 1, "x": 1, "o": {}},
        b"junk",
        {"id": 2, "x": 1.5, "o": {"at": "2024-01-01T00:00:00.123456789Z"}},
        None,
    ]
    decoded = pyspark_jjq.decode(frame_of(spark, values, [None, None, None, b"1"]), key="id", on_error="keep")
    assert decoded.dtypes == [
        *[("id", "bigint"), ("x", "double"), ("o", "struct<at:timestamp>"), ("_deleted", "boolean")],
        *[("_topic", "string"), ("_partition", "int"), ("_offset", "bigint"), ("_timestamp", "timestamp")],
        *[("_error", "string"), ("_value", "binary")],
    ]
    rows = decoded.selectExpr(
        "_offset", "id", "x", "unix_micros(o.at)", "_deleted", "_error is null", "_value"
    ).collect()
    assert sorted(map(tuple, rows)) == [
        (0, 1, 1.0, None, False, True, None),
        (1, None, None, None, None, False, b"junk"),
        (2, 2, 1.5, 1704067200123456, False, True, None),
        (3, 1, None, None, True, True, None),
    ]


def test_declared_schema_ignores_other_fields_and_fails_on_a_misfit(spark):
    frame = frame_of(spark, [{"n": "7", "at": 1000, "other": 1}, {"n": 2**40}])
    decoded = pyspark_jjq.decode(frame.limit(1), schema="n int, at timestamp", epoch_unit="ms")
    assert [tuple(each) for each in decoded.selectExpr("n", "unix_seconds(at)").collect()] == [(7, 1)]
    with pytest.raises(Exception, match="offset 1"):
        pyspark_jjq.decode(frame, schema="n int").collect()


def test_avro_versions_in_a_batch_and_a_stream(spark, tmp_path):
    with serving() as registry, jjq.open(tmp_path / "store") as store:
        values = serialized(registry.url, record("R", id="int"), [{"id": 1}])
        values += serialized(
            registry.url, record("R", id="long", tags={"type": "array", "items": "string"}), [{"id": 2, "tags": ["a"]}]
        )
        options, expected = {"format": "avro", "registry": registry.url}, [(1, None), (2, ["a"])]
        batch = pyspark_jjq.decode(frame_of(spark, values), **options)
        assert sorted(map(tuple, batch.select("id", "tags").collect())) == expected

        store.create_topic("orders").push_many(values)
        stream = spark.readStream.format("jjq").load(str(store.path), topic="orders", startingOffsets="earliest")
        with pytest.raises(jjq.InvalidArgument):
            pyspark_jjq.decode(stream, **options)
        writer = pyspark_jjq.decode(stream, subject="orders-value", **options).writeStream.format("memory")
        writer.queryName("decoded").trigger(availableNow=True).start().awaitTermination()
        assert sorted(map(tuple, spark.table("decoded").select("id", "tags").collect())) == expected


def test_rescue_gives_the_same_rows_in_any_partitioning(spark):
    values = ['{"l": [], "x": 0, "e": "a"}', '{"l": [9, 10], "x": 0.5, "E": 1}']
    for count in (1, 2):
        frame = spark.range(0, 2, 1, count).selectExpr("if(id = 0, '{}', '{}') AS value".format(*values))
        rows = pyspark_jjq.decode(frame, on_error="rescue").collect()
        assert list(map(tuple, rows)) == [([], 0.0, "a", None), ([9, 10], 0.5, None, '{"E":1}')]
    rows = pyspark_jjq.decode(frame, schema="l array<int>, x double", on_error="rescue").collect()
    assert [each["_rescued"] for each in rows] == ['{"e":"a"}', '{"E":1}']


def test_tasks_of_a_worker_share_schemas(spark):
    with serving() as registry:
        [value], before = serialized(registry.url, record("R", id="int"), [{"id": 1}]), len(registry.requests)
        frame = spark.range(20, numPartitions=20).selectExpr(f"X'{value.hex()}' AS value", "'orders' AS topic")
        assert len(pyspark_jjq.decode(frame, format="avro", registry=registry.url, schema="id int").collect()) == 20
        assert set(registry.requests[before:]) == {"/schemas/ids/1?subject=orders-value"}
        assert len(registry.requests) - before <= 10


def test_bare_protobuf_with_an_unknown_field_does_not_fit(spark):
    compiled = protobuf.order("uint64 id = 1; message P { int32 n = 1; } map<string, P> m = 2;")
    value = compiled["Order"](id=2**64 - 1, m={"a": {"n": 1}}).SerializeToString()
    frame = frame_of(spark, [value, value + b"\x18\1"])
    decoded = pyspark_jjq.decode(frame, format="protobuf", proto=compiled.data, on_error="keep")
    assert decoded.selectExpr("id", "m.a.n", "_error is null").collect() == [(2**64 - 1, 1, True), (None, None, False)]


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({}, "id"),
        ({"subject": "orders-value"}, "id"),
        ({"schema": "number int", "subject": "orders-value"}, "number"),
    ],
)
@pytest.mark.filterwarnings("ignore:Order:UserWarning")
def test_protobuf_with_ids_in_headers_and_a_renamed_field(spark, options, name):
    with serving() as registry:
        rows = []
        for number, field in enumerate(("id", "number"), 1):
            message, headers = protobuf.order(f"int32 {field} = 1;")["Order"](**{field: number}), {}
            rows.append((protobuf.serialized(registry.url, message, headers=headers), list(headers.items())))
        frame = spark.createDataFrame(rows, "value binary, headers array<struct<key: string, value: binary>>")
        decoded = pyspark_jjq.decode(frame, format="protobuf", registry=registry.url, **options).drop("_headers")
        assert [row.asDict() for row in decoded.collect()] == [{name: 1}, {name: 2}]


@pytest.fixture(params=[True, False], ids=["time type", "time as text"])
def noon(spark, request):
    """Turns Spark's type TIME on or off, and gives the value of 12:00 in that session."""
    spark.conf.set("spark.sql.timeType.enabled", request.param)
    yield time(12) if request.param and SPARK >= (4, 1) else "12:00:00.000000"
    spark.conf.unset("spark.sql.timeType.enabled")


def test_protobuf_types_reach_spark_at_any_depth(spark, noon):
    cases = [
        ("google.type.TimeOfDay", {"hours": 12}, noon),
        ("google.type.Date", {"year": 1, "month": 2, "day": 3}, date(1, 2, 3)),
        ("google.type.Decimal", {"value": "1.5"}, Decimal("1.5")),
        ("google.protobuf.Duration", {"seconds": 5}, timedelta(seconds=5)),
        ("google.protobuf.Timestamp", {"seconds": int(TIME.timestamp())}, TIME),
        ("google.protobuf.Any", {"type_url": "t", "value": b"v"}, ("t", b"v")),
        ("float", 0.5, 0.5),
    ]
    imports = "".join(f'import "{kind.lower().replace(".", "/")}.proto";' for kind, _, _ in cases if "." in kind)
    fields = "".join(f"{kind} f{n} = {n};" for n, (kind, _, _) in enumerate(cases, 1))
    types = protobuf.Compiled(f"""{protobuf.PROTO3} {imports}
        message M {{ message P {{ {fields} }} {fields} repeated P items = 20; map<uint64, P> by_id = 21; }}""")
    sent = {f"f{n}": value for n, (_, value, _) in enumerate(cases, 1)}
    expected = tuple(value for _, _, value in cases)
    message = types["M"](**sent, items=[sent], by_id={1: types["M.P"](**sent)})
    frame = frame_of(spark, [message.SerializeToString()]).select("value")
    decoded = pyspark_jjq.decode(frame, format="protobuf", proto=types.data)
    assert decoded.collect() == [(*expected, [expected], {1: expected})]


def test_avro_types_reach_spark(spark, noon):
    cases = [
        ({"type": "int", "logicalType": "time-millis"}, time(12), noon),
        ({"type": "array", "items": {"type": "long", "logicalType": "time-micros"}}, [time(12)], [noon]),
        ({"type": "long", "logicalType": "timestamp-millis"}, TIME.astimezone(UTC), TIME),
        ({"type": "long", "logicalType": "local-timestamp-millis"}, TIME, TIME),
        ({"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 1}, Decimal("1.5"), Decimal("1.5")),
        ({"type": "fixed", "name": "D", "size": 12, "logicalType": "duration"}, bytes(12), (0, 0, 0)),
        (["int", "string"], "a", (None, "a")),
        ("null", None, None),
    ]
    schema = record("R", **{f"f{n}": kind for n, (kind, _, _) in enumerate(cases)})
    with serving() as registry:
        values = serialized(registry.url, schema, [{f"f{n}": value for n, (_, value, _) in enumerate(cases)}])
        frame = frame_of(spark, values).select("value")
        decoded = pyspark_jjq.decode(frame, format="avro", registry=registry.url, subject="orders-value")
        assert decoded.collect() == [tuple(value for _, _, value in cases)]
