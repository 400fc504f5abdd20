"""Releases read files with a layout, nested statistics and large batches, and the current code reads theirs."""

import numpy as np
import pyarrow as pa
import pytest

from jjq.format import layout
from pyspark_jjq import DefaultSource
from tests.compat.harness import V0_1, V0_6, broker
from tests.support import readers
from tests.support.cold import evict_everything

pytestmark = pytest.mark.slow
COUNT = 50_000
READ_AND_COPY = """
import sys, jjq, pyarrow as pa
rows = pa.ipc.open_file(sys.argv[2]).read_all()
with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.topic("t")
    assert topic.read().read_all() == rows
    assert topic.read(columns=["context"]).read_all() == rows.select(["context"])
    topic.push_table(rows, writer_id="old", batch_id=0)
"""


@pytest.fixture
def rows(store):
    numbers = np.arange(COUNT)
    context = pa.StructArray.from_arrays([numbers], ["n"], mask=pa.array(numbers % 5 == 0))
    rows = pa.table({"x": np.random.default_rng(0).random(COUNT), "context": context})
    topic = store.create_topic("t", schema=rows.schema, compression="zstd")
    topic.push_table(rows, writer_id="new", batch_id=0)
    [path] = topic.directory(0).glob("*.arrow")
    assert layout.KEY in path.read_bytes()
    assert pa.ipc.open_file(path).get_batch(0)["context"] == context
    return rows


@pytest.mark.parametrize(("release", "evicted"), [(V0_1, False), (V0_6, False), (V0_6, True)], ids=str)
@pytest.mark.rotated
def test_release_reads_and_verifies_new_files(store, rows, tmp_path, release, evicted):
    with pa.ipc.new_file(tmp_path / "rows", rows.schema) as file:
        file.write_table(rows)
    if evicted:
        store.set_cold_store((tmp_path / "cold").as_uri())
        evict_everything(store)
    release.python("-c", READ_AND_COPY, store.location, tmp_path / "rows")
    release.python("-m", "jjq", "verify", "--store", store.location)
    assert store.topic("t").read(where="context.n = 7").read_all() == rows.take([7, 7])


@pytest.mark.rotated(V0_6)
def test_nested_filter_finds_its_rows_through_a_broker_without_nested_statistics(store, rows):
    with broker(store.location, release=V0_6) as urls:
        source = DefaultSource({"broker": urls["flight"], "topic": "t", "where": "context.n = 7"})
        reader = source.reader(source.schema())
        found = readers.rows(reader, reader.partitions())
        readers.close_stores()
    assert found == rows.slice(7, 1).to_pylist()
