"""Compression makes a batch larger if it has many small buffers."""

import pyarrow as pa
import pytest

import jjq


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_few_rows_with_many_columns(tmp_path, compression):
    rows = pa.table({f"c{n}": ["a", None] for n in range(500)})
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema=rows.schema, compression=compression)
        with store.stage() as stage:
            stage.write(topic, rows)
            store.commit(stage.finish())
        assert topic.read().read_all() == rows
