"""A selective read with `where`, against pyarrow's filtered read of Parquet."""

import numpy as np
import pyarrow as pa
from pyarrow import parquet

import jjq
from tests.bench.run import Run, seconds
from tests.bench.table import Row, at_most

ROW_GROUP = 1 << 16  # pyarrow's default would put all rows in one group, of which it could skip nothing


def filtered_read(run: Run) -> list[Row]:
    count, chance = run.scaled(1_000_000, 2000), np.random.default_rng(0)
    numbers = {f"n{i}": chance.integers(0, 100_000, count) for i in range(14)}
    texts = {f"s{i}": pa.array(chance.integers(0, 1000, count)).cast(pa.string()) for i in range(5)}
    rows, low = pa.table({"id": np.arange(count), **numbers, **texts}), count // 2
    with run.place() as place, jjq.open(place / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema=rows.schema, compression="zstd", sync="none")
        topic.push_table(rows, writer_id="bench", batch_id=0)
        parquet.write_table(rows, file := place / "t.parquet", compression="zstd", row_group_size=ROW_GROUP)
        sides = {
            "jjq": lambda: topic.read(where=f"id >= {low} AND id < {low + 100}").read_all(),
            "parquet": lambda: parquet.read_table(file, filters=[("id", ">=", low), ("id", "<", low + 100)]),
        }
        assert sides["jjq"]() == sides["parquet"]() == rows.slice(low, 100)
        times = run.interleave({side: lambda call=call: seconds(call) for side, call in sides.items()}, rounds=9)
    what = f"where selects 100 adjacent rows of {count:,}, 20 columns, zstd"
    return [Row(what, "pyarrow's filtered Parquet read", "s", times["jjq"], times["parquet"], at_most(3))]


BENCHMARKS = {"filtered-read": filtered_read}
