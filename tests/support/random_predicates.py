"""Generates SQL predicates, and the rows to apply them to."""

from decimal import Decimal

import pyarrow as pa

from tests.support import predicates

ROWS = predicates.ROWS.append_column(
    "wide", pa.array([*map(Decimal, ("-1", "0", "1", "9" * 38)), None], pa.decimal128(38, 0))
).append_column("fine", pa.array([*map(Decimal, ("-1e-30", "0", "0.1", "2")), None], pa.decimal128(38, 30)))
DIGITS = [
    *("0", "1", "2", "127", "128", "300", "16777217", "2147483648", "9007199254740993"),
    *(str(2**63 - 1), str(2**63), "9" * 38),
    *("0.0", "0.1", ".5", "1.", "1.15", "1.149", "999.99", f"0.{'0' * 18}1", f"0.{'0' * 29}1", f"1.{'0' * 36}1"),
    *("1e0", "1e-1", "1e39", "1e400"),
]
NUMERIC_TYPES = ["TINYINT", "SMALLINT", "INT", "BIGINT", "FLOAT", "DOUBLE", "DECIMAL(5, 1)"]
DAYS = ["2024-05-02", "2024-05-03 10:00:00", " 2024-05-02T10:00 ", "2024-5-2", "2024-05-01 24:00:00"]
ZONES = ["Z", "UTC", "+02:00", " -0130", "+18", "+19:00", "+01:60"]
TEXTS = ["''", "'a'", "'it''s'", r"'it\'s'", r"'\u00e9\n'", r"r'\n'", "'i' 't'", '"z"', "'😀'", "X'ff'", "X''"]


def number(rng):
    text = rng.choice(["", "", "-"]) + rng.choice(DIGITS)
    quoted = rng.choice([f"'{text}'", f"' {text}'", "'NaN'", "'-nan'", "'Infinity'", "'-inf'"])
    cast = f"{rng.choice(['CAST', 'TRY_CAST'])}({rng.choice([text, quoted])} AS {rng.choice(NUMERIC_TYPES)})"
    return rng.choice(
        [text, text, text, f"({text})", f"-({text})", text + rng.choice("YSLFD"), quoted, cast, f"-({cast})"]
    )


def instant(rng, zoned):
    text = f"'{rng.choice(DAYS)}{rng.choice(ZONES) if zoned else ''}'"
    kind = "TIMESTAMP" if zoned else rng.choice(["DATE", "TIMESTAMP_NTZ"])
    return rng.choice([text, f"{kind} {text}", f"TRY_CAST({text} AS {kind})"])


FAMILIES = [
    *[(["id", "tiny", "big", "f", "d", "price", "wide", "fine", "place.lat"], number)] * 6,
    (["`the text`", "raw"], lambda rng: rng.choice(TEXTS)),
    (["ok"], lambda rng: rng.choice(["true", "FALSE", "'yes'", "' 0'"])),
    (["day", "wall"], lambda rng: instant(rng, zoned=False)),
    (["at"], lambda rng: instant(rng, zoned=True)),
]


def predicate(rng, depth=0):
    if depth < 2 and rng.random() < 0.2:
        left, right = predicate(rng, depth + 1), predicate(rng, depth + 1)
        return rng.choice([f"NOT ({left})", f"NOT {left}", f"{left} AND {right}", f"({left} OR {right})"])
    columns, constant = rng.choice(FAMILIES)
    column, negation = rng.choice(columns), rng.choice(["", "NOT "])
    first, second = ("NULL" if rng.random() < 0.05 else constant(rng) for _ in range(2))
    operator = rng.choice(["=", "!=", "<", "<=", ">", ">=", "<=>", f"IS {negation}DISTINCT FROM"])
    return rng.choice(
        [
            *[f"{column} {operator} {first}", f"{first} {operator} {column}"] * 3,
            *[f"{column} {negation}IN ({first}, {second})"] * 2,
            f"{column} {negation}BETWEEN {first} AND {second}",
            f"{column} {operator} {rng.choice(columns)}",
            f"{first} {operator} {second}",
            f"{column} IS {negation}NULL",
        ]
    )
