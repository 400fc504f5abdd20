"""Generates Delta tables in Spark whose fields change at every depth, and fails unless jjq loads what Spark reads."""

import itertools
import random
from pathlib import Path

import pyarrow.parquet as pq

from tests.delta.spark_program import session
from tests.support.delta import unordered
from tests.support.loading import load

LEAVES = [
    "id",
    "string(id)",
    "CAST(id / 4 AS DECIMAL(9, 2))",
    "date_add(DATE '0001-01-01', int(id * 19001))",
    "timestampadd(DAY, id * 19001, TIMESTAMP '0001-01-01 23:59:59.5')",
]
CONTAINERS = {"struct": "", "array": ".element", "map": ".value"}


class Struct:
    """Its fields are expressions or other structs. `container` says what it is wrapped in."""

    def __init__(self, chance, depth, container="struct"):
        self.container = container
        self.fields = {name: chance.choice(LEAVES) for name in ("kept", "old", "gone")}
        if depth:
            self.fields |= {f"in_{kind}": Struct(chance, depth - 1, kind) for kind in CONTAINERS}
        self.null_every = chance.choice([5, 7, 11])

    def columns(self, spell):
        return {spell(name): part if isinstance(part, str) else part.sql(spell) for name, part in self.fields.items()}

    def sql(self, spell):
        pairs = ", ".join(f"'{name}', {value}" for name, value in self.columns(spell).items())
        forms = {"struct": "{}", "array": "array({}, NULL)", "map": "map('a', {}, 'b', NULL)"}
        value = forms[self.container].format(f"named_struct({pairs})")
        return f"if(id % {self.null_every} = 1, NULL, {value})"

    def structs(self, prefix=""):
        yield prefix, self
        for name, part in self.fields.items():
            if isinstance(part, Struct):
                yield from part.structs(f"{prefix}{name}{CONTAINERS[part.container]}.")


def rows(spark, root, spell=str):
    columns = [f"{value} AS {name}" for name, value in root.columns(spell).items()]
    return spark.range(40).selectExpr("id", "id % 2 AS part", *columns).write.partitionBy("part").mode("append")


def write_with(spark, rebase_mode, timestamps):
    spark.conf.set("spark.sql.parquet.datetimeRebaseModeInWrite", rebase_mode)
    spark.conf.set("spark.sql.parquet.int96RebaseModeInWrite", rebase_mode)
    spark.conf.set("spark.sql.parquet.outputTimestampType", timestamps)


def generate(spark, folder, mapping, chance):
    root = Struct(chance, 2)
    table = f"delta.`{folder}`"
    write_with(spark, "LEGACY", "INT96")
    if mapping == "none":
        rows(spark, root).parquet(str(folder))
        rows(spark, root, str.upper).parquet(str(folder))
        spark.sql(f"CONVERT TO DELTA parquet.`{folder}` NO STATISTICS PARTITIONED BY (part BIGINT)")
    else:
        properties = {"delta.columnMapping.mode": mapping, "delta.enableDeletionVectors": "true"}
        rows(spark, root).format("delta").options(**properties).save(str(folder))
        dropped = ", ".join(f"{prefix}gone" for prefix, _ in root.structs())
        spark.sql(f"ALTER TABLE {table} DROP COLUMNS ({dropped})")  # the next write adds new fields with these names
        for prefix, struct in chance.sample(list(root.structs()), 2):
            spark.sql(f"ALTER TABLE {table} RENAME COLUMN {prefix}old TO renamed")
            struct.fields["renamed"] = struct.fields.pop("old")
    for (_, struct), leaf in zip(root.structs(), itertools.cycle(LEAVES), strict=False):
        struct.fields = {"added": leaf, **struct.fields}
    write_with(spark, "LEGACY", "TIMESTAMP_MICROS")
    rows(spark, root).format("delta").option("mergeSchema", True).save(str(folder))
    if mapping == "name":
        spark.sql(f"DELETE FROM {table} WHERE id % 9 = 3")


def main(spark):
    for seed, mapping in enumerate(["none", "name", "id"]):
        folder = Path(f"mapped by {mapping}").resolve()
        generate(spark, folder, mapping, random.Random(seed))
        write_with(spark, "CORRECTED", "TIMESTAMP_MICROS")
        spark.read.format("delta").load(str(folder)).write.parquet(f"expected-{mapping}")
    for mapping in ["none", "name", "id"]:
        expected = pq.read_table(f"expected-{mapping}")
        loaded = load(Path(f"mapped by {mapping}"))
        assert unordered(loaded) == unordered(expected.cast(loaded.schema)), mapping
        print("passed:", mapping, flush=True)


if __name__ == "__main__":
    main(session())
