"""A read fetches only the fields that it uses. Those outside its filter are fetched only for batches with a match."""

from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

from jjq.format.fields import select_field_paths
from jjq.storage import batch_size, probing
from tests.support import readers
from tests.support.layouts import fetches
from tests.support.shared import local_shared

pytestmark = pytest.mark.slow
FILES, BATCHES, COUNT = 2, 16, 16 * 8192
FIELD = 8 * COUNT  # bytes; each of the 20 random fields is incompressible
OPENING = FILES * (100 << 10)


@pytest.fixture(scope="module")
def rows():
    chance = np.random.default_rng(0)
    plain, nested = ({f"{name}{i}": chance.integers(1, 1 << 63, COUNT) for i in range(10)} for name in "cf")
    return pa.table(plain | {"context": pa.record_batch(nested | {"n": np.arange(COUNT)}).to_struct_array()})


@pytest.fixture(scope="module")
def filled(shared_database, tmp_path_factory, rows):
    with local_shared(shared_database, tmp_path_factory.mktemp("columns")) as shared:
        with shared.open() as store, mock.patch.object(batch_size.BatchSize, "cut", cut):
            topic = store.create_topic("t", schema=rows.schema)
            for number, batch in enumerate(rows.to_batches(COUNT // FILES)):
                topic.push_table(batch, writer_id="test", batch_id=number)
        yield shared


def cut(_, batches):
    return pa.Table.from_batches(batches).combine_chunks().to_batches(COUNT // BATCHES) if batches else []


@pytest.fixture(params=["library", "spark"])
def read(request, filled):
    """Returns the rows of a read, and the length of each request."""

    def read(schema, **where):
        with filled.open() as store, fetches() as lengths:
            if request.param == "spark":
                reader = readers.source(store, **where).reader(from_arrow_schema(schema))
                batches = [batch for task in reader.partitions() for batch in reader.read(task)]
            elif where:
                batches = store.topic("t").read(columns=schema.names, **where)
            else:
                batches = store.read_slices(store.topic("t").plan(0, 0, COUNT), schema=schema)
            return pa.Table.from_batches(batches, schema), lengths

    yield read
    readers.close_stores()


def test_two_fields_take_two_requests_for_each_batch(read, rows):
    found, lengths = read(select_field_paths(rows.schema, [("c1",), ("context", "f5")]))
    assert found.flatten() == rows.flatten().select(["c1", "context.f5"])
    assert sum(lengths) < 2.2 * FIELD + OPENING
    assert len(lengths) <= 2 * (BATCHES + 1) + 2 * (FILES + 1)  # two tasks may share a batch


def test_rare_match_fetches_one_field_and_one_batch(read, rows):
    found, lengths = read(rows.schema, where=f"context.f3 = {rows['context'][100_000]['f3']}")
    assert found == rows.slice(100_000, 1)
    assert sum(lengths) < 1.1 * FIELD + 21 * FIELD / BATCHES + OPENING


def test_probing_stops_after_a_sample_if_most_batches_match(read, rows, monkeypatch):
    searches, read_ahead = [], probing.read_ahead
    monkeypatch.setattr(probing, "read_ahead", lambda *search: searches.append(search) or read_ahead(*search))
    found, lengths = read(select_field_paths(rows.schema, zip(["c0", "c1", "c2"])), where="c0 != 4611686018427387904")
    assert found == rows.select(["c0", "c1", "c2"])
    assert sum(lengths) < 3.7 * FIELD + OPENING
    # A file that the background opens only after the search has ended gets no requests either.
    assert {columns_ahead(mock.sentinel.file) for *_, columns_ahead in searches} == {()}


def test_statistics_of_a_field_skip_batches(read, rows):
    found, lengths = read(select_field_paths(rows.schema, [("c0",)]), where="context.n < 10")
    assert found == rows.select(["c0"]).slice(0, 10)
    assert len(lengths) <= 3 + 2 * FILES
