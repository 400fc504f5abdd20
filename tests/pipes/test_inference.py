"""Inferred columns and their values do not depend on how records are batched."""

import itertools
import random
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.columns.json_rows import JsonRow
from jjq.columns.schema import TIMESTAMP
from jjq.decoding import inference
from jjq.decoding.decoder import Decoder
from jjq.decoding.names import SOURCE_COLUMNS, TableRules
from jjq.engine.pipes import stored_rows
from jjq.engine.write import staging
from jjq.pipe_settings import Decoding
from jjq.recovery import repair
from tests.pipes.decoding import decode, encoded
from tests.support.cluster import wait_until
from tests.support.pipes import column, progress, push, source_of
from tests.support.registry import record, serialized

LEAVES = [(0, 1, -7, 2.0, 0.5, 1 / 30000), (0, 2**62), (True, False), ("", "900", "a"), ("2026-01-01T00:00:00Z",)]


def shape_of(chance, leaves, depth=0):
    kind = chance.randrange(3) if depth else 0
    if kind == 2 or depth == 4:
        return chance.choice(leaves)
    return (
        [shape_of(chance, leaves, depth + 1)] if kind else {name: shape_of(chance, leaves, depth + 1) for name in "abc"}
    )


def value_of(chance, shape):
    if chance.random() < 0.15:
        return None
    if type(shape) is dict:
        return {name: value_of(chance, each) for name, each in shape.items() if chance.random() < 0.6}
    return (
        [value_of(chance, shape[0]) for _ in range(chance.randrange(3))]
        if type(shape) is list
        else chance.choice(shape)
    )


def examples(seed, leaves=LEAVES):
    """Records whose fields each keep one JSON type, in three batchings."""
    chance = random.Random(seed)
    shape = shape_of(chance, leaves)
    values = [{"id": n, **(value_of(chance, shape) or {})} for n in range(8)]
    cuts = [0, *sorted(chance.sample(range(1, 8), 2)), 8]
    return [values], [[each] for each in values], [values[a:b] for a, b in itertools.pairwise(cuts)]


def feed(store, batches, name="table", **settings):
    source = store.create_topic(f"{name}-source", sync="none", exist_ok=True)
    store.create_pipe(source.name, name, exist_ok=True, **settings)
    for batch in batches:
        source.push_many(list(map(encoded, batch)))
        assert progress(store, name)[:2] == ("running", 0)
    return store.topic(name).read().read_all().drop_columns(SOURCE_COLUMNS.names)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize("seed", range(60))
def test_any_batching_gives_the_same_table(store, seed):
    settings = [{}, {"on_error": "rescue"}, {"on_error": "rescue", "max_columns": 4}][seed % 3]
    first, *others = (feed(store, each, f"t{n}", **settings) for n, each in enumerate(examples(seed)))
    assert len(first) == 8
    for other in others:
        assert (set(other.schema), other.to_pylist()) == (set(first.schema), first.to_pylist())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("rescue", [False, True])
@pytest.mark.slow
def test_any_partitioning_gives_the_same_columns(rescue):
    for seed in range(30):
        found = []
        for parts in examples(seed, [*LEAVES, ("2026-01-01", "2026-01-02", "2026-01-01T10:00:00", "soon")]):
            decoder = Decoder(Decoding(), rescue=rescue)
            schemas = [decoder.infer(pa.array(map(encoded, each)), pa.schema([]), TableRules()) for each in parts]
            found.append(decode(itertools.chain(*parts), decoder.common_columns(schemas), max_columns=0))
        assert (found[1], found[2], found[0].rejected) == (found[0], found[0], {}), seed


@pytest.mark.parametrize("max_columns", [500, 20])
def test_number_among_many_names_stays_a_number(max_columns):
    values = [{"data": {"amount": n, f"a{n}": "x", f"b{n}": "y"}} for n in range(30)]
    assert decode(values, max_columns=max_columns).types["data"]["amount"].type == pa.int64()


FIRST = {"id": 1, "x": 0, "l": [None], "o": {"n": None}}
LATER = {"id": 2, "x": 1 / 30000, "l": [{"n": 1}], "o": {"n": 10}}


@pytest.mark.slow
def test_rows_in_a_base_get_the_later_types(store):
    feed(store, [[FIRST | {"big": 2**60 + 1}]], key="id", history="1 us")
    wait_until(lambda: store.maintain() and store.topic("table").offsets()[0].start)
    feed(store, [[LATER | {"big": 0.5}]])
    for _ in range(2):
        assert store.topic("table").table(columns=list(FIRST)).to_pylist() == [FIRST, LATER]
        assert column(store, "big") == [2**60 + 1, Decimal("0.5")]
        assert store.maintain().errors == store.verify().problems == []


@pytest.mark.slow
def test_open_subscriber_gets_the_later_types(store, through_broker):
    feed(store, [[FIRST]])
    with store.create_subscriber("table", start="earliest") as subscriber:
        assert len(subscriber.poll(timeout=30)) == 1
        feed(store, [[LATER]])
        assert subscriber.poll(timeout=30)[0].value.items() >= LATER.items()


def test_repair_finds_the_later_types(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        feed(store, [[FIRST], [FIRST], [LATER]])
        identity, folder = store.topic("table").id, store.topic("table").directory(0).parent
    for file in [*(tmp_path / "store").glob("catalog*.db*"), folder / "topic.json"]:
        file.unlink()
    repair(tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        assert store.topic_by_id(identity).read(columns=list(FIRST)).read_all().to_pylist() == [FIRST, FIRST, LATER]


@pytest.mark.slow
def test_value_that_is_written_during_the_check_keeps_its_type(store, monkeypatch):
    feed(store, [[{"x": 0, "l": []}]])
    read = stored_rows.stored_rows

    def late(*arguments):
        yield from read(*arguments)
        store.topic("table").push({"x": 2**60 + 1, "l": ["text"]})

    monkeypatch.setattr(stored_rows, "stored_rows", late)
    rows = feed(store, [[{"x": 0.5, "l": [1]}]]).to_pydict()
    assert rows == {"x": [0, 2**60 + 1, Decimal("0.5")], "l": [[], ["text"], ["1"]]}


def test_batch_in_flight_is_decoded_again_for_a_replaced_type(store, monkeypatch):
    feed(store, [[{"x": 0}]], on_error="rescue")
    source_of(store, {"x": 0.5})
    store.create_pipe("orders", "table")
    commit = staging.commit

    def late(*arguments):
        monkeypatch.setattr(staging, "commit", commit)
        store.run_pipes(["table-2"])
        return commit(*arguments)

    monkeypatch.setattr(staging, "commit", late)
    rows = feed(store, [[{"x": 2**60 + 1}]]).to_pydict()
    assert rows == {"x": [0, 0.5, None], "_rescued": [None, None, f'{{"x":{2**60 + 1}}}']}


@pytest.mark.embedded
def test_declared_columns_and_keys_stay_exact(store):
    table = feed(store, [[{"id": 1, "n": 1}], [{"id": 2.0, "n": 0.5}]], key="id", schema={"n": int})
    assert (table["id"].type, table["n"].type) == (pa.int64(), pa.decimal128(21, 2))


@pytest.mark.embedded
@pytest.mark.slow
def test_avro_promotes_long_to_double(store, registry):
    versions = [("long", 1), ("double", 1 / 30000), ("double", float("inf")), ("long", 2)]
    values = [serialized(registry.url, record("R", x=kind), [{"x": x}]) for kind, x in versions]
    for name, batches in (("apart", values), ("together", [list(itertools.chain(*values))])):
        assert feed(store, batches, name, format="avro", registry=registry.url)["x"].to_pylist() == [
            x for _, x in versions
        ]


@pytest.mark.embedded
def test_range_of_times_is_not_read_as_a_utc_offset(store):
    topic = store.create_topic("direct", schema={"at": "timestamp"})
    for slot in ("2026-01-01 09:00-17:00", "2026-01-01T09:00-12:30"):
        assert decode([{"at": slot}]).rows == [{"at": slot}]
        assert list(decode([{"at": slot}], {"at": TIMESTAMP}).rejected) == [0]
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_many([JsonRow(encoded({"at": slot}))] * 50)
    either = [{"at": "2026-01-01 04:00-05:00"}]
    assert (decode(either).rows, decode(either, {"at": TIMESTAMP}).rows[0]["at"].hour) == (either, 9)


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("in_list", [False, True])
def test_sparse_records_are_written_in_small_compressed_batches(store, monkeypatch, in_list):
    monkeypatch.setattr("jjq.engine.pipes.worker._DECODED_BYTES", 1 << 20)
    source = source_of(store, partitions=2)
    for partition in range(2):
        values = [{f"c{n % 200}": n} for n in range(1000)]
        source.push_many([encoded({"l": [each]} if in_list else each) for each in values], partition=partition)
    push(source, b"junk", partition=1)
    store.create_pipe("orders", "table", on_error="stop")
    assert progress(store) == ("stopped", 1, 2000, 0)
    segments = store.topic("table").segments()
    assert column(store, "_source_offset") == [*range(1000)] * 2
    assert max(each.rows for each in segments) * 200 * 8 <= 1 << 20
    assert store.topic("table").config.compression == "zstd"


def test_dates_are_inferred_while_their_class_is_replaced(monkeypatch):
    """Under freezegun, parsing gives instances of a subclass."""
    frozen_date = type("FrozenDate", (date,), {})
    monkeypatch.setattr(inference, "parse_time", frozen_date.fromisoformat)
    assert inference._majority_type(["2020-01-02"], has_zone=False) == pa.date32()
