"""A value of each of Debezium's types, and the column that it must become."""

import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

from tests.support.debezium import TEXT, decimal, logical, unscaled

NOON = datetime(2024, 2, 29, 12, 0, 0, 123456, tzinfo=UTC)
NOON_US = 1709208000123456
VARIABLE = logical("struct", "data.VariableScaleDecimal")
TYPES = [  # the field's schema, its type in --columns, the JSON value and the stored value
    ({"type": "int64"}, "int64", 2**63 - 1, 2**63 - 1),
    ({"type": "double"}, "double", "-Infinity", -math.inf),
    ({"type": "double"}, "double", 0.1, 0.1),
    ({"type": "float"}, "float", 1.5, 1.5),
    ({"type": "boolean"}, "boolean", False, False),
    ({"type": "bytes"}, "bytes", "AP8=", b"\0\xff"),
    (logical("string", "data.Json"), "string", '{"a": 1}', '{"a": 1}'),
    (decimal(10, 2), "Decimal(10, 2)", unscaled(-1999), Decimal("-19.99")),
    (decimal(10, 2), "Decimal(10,2)", 19.99, Decimal("19.99")),
    (decimal(38, 2), "Decimal(38,2)", unscaled(10**38 - 1), Decimal("9" * 36 + ".99")),
    (decimal(2, -3), None, unscaled(12), Decimal(12000)),
    (VARIABLE, "Decimal(38,18)", {"scale": 3, "value": unscaled(1500)}, Decimal("1.5")),
    (logical("int32", "time.Date"), "Date", -1, date(1969, 12, 31)),
    (logical("int32", "time.Time"), "MilliTime", 1500, time(0, 0, 1, 500000)),
    (logical("int64", "time.MicroTime"), "MicroTime", 1500, time(0, 0, 0, 1500)),
    (logical("int64", "time.MicroTimestamp"), "MicroTimestamp", NOON_US, NOON.replace(tzinfo=None)),
    (logical("int64", "time.NanoTimestamp"), "NanoTimestamp", NOON_US * 1000, NOON.replace(tzinfo=None)),
    (
        {"type": "int64", "name": "org.apache.kafka.connect.data.Timestamp"},
        "MilliTimestamp",
        NOON_US // 1000,
        NOON.replace(tzinfo=None, microsecond=123000),
    ),
    (logical("string", "time.ZonedTimestamp"), "ZonedTimestamp", "2024-02-29T13:00:00.123456+01:00", NOON),
    (logical("int64", "time.MicroDuration"), "MicroDuration", -5, timedelta(microseconds=-5)),
    ({"type": "array", "items": decimal(4, 1)}, "array<Decimal(4,1)>", [unscaled(15), None], [Decimal("1.5"), None]),
    ({"type": "map", "keys": TEXT, "values": TEXT}, None, {"a": None}, [("a", None)]),
    ({"type": "struct", "fields": [{"type": "bytes", "field": "wkb"}]}, None, {"wkb": "AQ=="}, {"wkb": b"\1"}),
]
