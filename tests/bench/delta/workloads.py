"""Queries, upserts and streams that run on a topic and on a Delta table. Both sides must give the same result."""

import functools
import itertools
import json
import statistics
import tempfile
import time

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tests.bench import keyed as changes
from tests.bench.delta import PEER
from tests.bench.run import Run, seconds
from tests.bench.spark_session import Place, session, with_adapter
from tests.bench.table import Row, at_most

PARTITIONS = 2
BATCH_ROWS = 250_000
WARM_UP = 3  # further runs of a query before it is timed, for the JVM's compiler
_LOADED = 'format("jjq")'


def wide(start: int, count: int) -> pa.Table:
    """Rows of 20 columns and about 170 bytes. `id` increases, and the other values are random."""
    generator = np.random.default_rng(start)

    def texts(distinct: int) -> pa.Array:
        return pc.binary_join_element_wise(
            "text", pa.array(generator.integers(0, distinct, count)).cast(pa.string()), "-"
        )

    columns = {"id": pa.arange(start, start + count), "carrier": texts(16), "delay": generator.integers(0, 100, count)}
    columns |= {f"number{n}": generator.integers(0, 10**6, count) for n in range(7)}
    columns |= {f"ratio{n}": generator.random(count) for n in range(6)}
    return pa.table(columns | {f"text{n}": texts(1000) for n in range(4)})


def _fill(here: Place, name: str, count: int) -> tuple[str, str]:
    topic = here.store.create_topic(name, schema=wide(0, 0).schema, partitions=PARTITIONS)
    for number, start in enumerate(range(0, count, BATCH_ROWS)):
        rows = wide(start, min(BATCH_ROWS, count - start))
        topic.push_table(rows, partition=number % PARTITIONS, writer_id=name, batch_id=number)
    return _with_delta_copy(here, name)


def _with_delta_copy(here: Place, name: str) -> tuple[str, str]:
    """Copy a table to Delta Lake, and return the names of both."""
    session().table(f"jjq.{name}").write.format("delta").save(str(here.directory / name))
    return f"jjq.{name}", f"delta.`{here.directory / name}`"


def _delta_path(table: str) -> str | None:
    """Delta Lake cannot stream a table that is named by its path."""
    return table.removeprefix("delta.").strip("`") if table.startswith("delta.") else None


def _query(
    run: Run, tables: tuple[str, str], what: str, text: str, target: float, peer: str = PEER, here: Place | None = None
) -> Row:
    def result(table: str) -> list[object]:
        if table == _LOADED:  # every query loads its table, as one of the catalog does
            return sorted(session().sql(text.format("{frame}"), frame=here.read("flights")).collect())
        return sorted(session().sql(text.format(table)).collect())

    for _ in range(run.amount(WARM_UP, 1)):
        assert result(tables[0]) == result(tables[1]) != [], text
    ours, theirs = run.interleave(
        {each: functools.partial(seconds, lambda t=each: result(t)) for each in tables}
    ).values()
    return Row(what, peer, "s", ours, theirs, at_most(target))


def queries(run: Run, here: Place) -> list[Row]:
    count = run.scaled(4_000_000, 1000)
    tables, of = _fill(here, "flights", count), f"{count:,} rows"
    every_column = "SELECT count(*), sum(hash(*)) FROM {} WHERE "
    recent = f"id >= {count - count // 100}"
    cases = [
        (f"group by, on 2 of 20 columns, {of}", "SELECT carrier, sum(delay) FROM {} GROUP BY 1", 1),
        (f"filter that keeps a scattered 1% of {of}", every_column + "delay = 7", 0.7),
        (f"filter that keeps the last 1% of {of}", every_column + recent, 0.7),
        (f"count of {of}", "SELECT count(*) FROM {}", 1.5),
    ]
    rows = [_query(run, tables, *case) for case in cases]
    with with_adapter():
        both = _LOADED, tables[0]
        return rows + [
            _query(run, both, f'format("jjq"): {what}', text, 1.15, "catalog", here) for what, text, _ in cases
        ]


def keyed(run: Run, here: Place) -> list[Row]:
    """The Delta table has only the current rows, as if it had just been optimised."""
    count, keys = run.scaled(10_000_000, 2000), run.scaled(1_000_000, 200)
    changes.build(here.store, "id", count, keys)
    here.store.maintain()
    tables, of = _with_delta_copy(here, "id"), f"{keys:,} keys with {count:,} changes"
    key = changes.changes(0, 1, keys)["id"][0]
    rows = [
        _query(run, tables, f"group by, {of}", "SELECT id % 16, max(amount) FROM {} GROUP BY 1", 1.5),
        _query(run, tables, f"one of {of}", f"SELECT * FROM {{}} WHERE id = {key}", 1),
    ]
    updates = f"SELECT id, 'updated' AS name, 1D AS amount, 0L AS version FROM range(0, {keys}, 100, 1)"
    actions = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
    merges = [f"MERGE INTO {each} t USING ({updates}) u ON t.id = u.id {actions}" for each in tables]
    ours, theirs, upserts = _change(run, tables, [*merges, f"INSERT INTO {tables[0]} {updates}"])
    return [
        *rows,
        Row(f"upsert of 1% of {keys:,} keys", f"{PEER}, MERGE", "s", upserts, theirs, at_most(1)),
        Row(f"MERGE of 1% of {keys:,} keys", PEER, "s", ours, theirs, at_most(0.5)),
    ]


def _change(run: Run, tables: tuple[str, str], statements: list[str], rounds: int = 3) -> list[list[float]]:
    """Time statements that must leave both tables equal."""
    sides = {each: functools.partial(seconds, lambda text=each: session().sql(text)) for each in statements}
    times = list(run.interleave(sides, rounds).values())
    assert len({session().sql(f"SELECT count(*), sum(hash(*)) FROM {each}").first() for each in tables}) == 1
    return times


def feed(run: Run, here: Place) -> list[Row]:
    """Both feeds must have the same images. On this Spark version, only format("jjq") reads a feed."""
    keys, spark = run.scaled(1_000_000, 200), session()
    topic = changes.build(here.store, "id", 10 * keys, keys)
    here.store.maintain()
    ours, theirs = _with_delta_copy(here, "id")
    spark.sql(f"ALTER TABLE {theirs} SET TBLPROPERTIES (delta.enableChangeDataFeed = true)")
    results: dict[str, list[object]] = {ours: [], theirs: []}

    def upsert_and_read(table: str) -> None:
        version, reader = 2 + len(results[table]), spark.read.option("readChangeFeed", True)
        updates = f"SELECT id, 'new' AS name, 1D AS amount, {version}L AS version FROM range({version}, {keys}, 100, 1)"
        if table == ours:
            start = json.dumps({"id": topic.resolve("latest")})
            spark.sql(f"INSERT INTO {table} {updates}")
            frame = reader.format("jjq").load(topic="id", startingOffsets=start, **here.options)
        else:
            actions = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
            spark.sql(f"MERGE INTO {table} t USING ({updates}) u ON t.id = u.id {actions}")
            frame = reader.format("delta").load(_delta_path(table), startingVersion=version)
        results[table] += frame.selectExpr("count(*)", "sum(hash(id, name, amount, version, _change_type))").collect()

    times = run.interleave({each: functools.partial(seconds, lambda t=each: upsert_and_read(t)) for each in results}, 5)
    assert results[ours] == results[theirs]
    what = f"upsert of 1% of {keys:,} keys, and a read of its change feed"
    return [Row(what, f"{PEER}, MERGE", "s", *times.values(), at_most(0.5))]


def update(run: Run, here: Place, key: str | None = "version") -> list[Row]:
    """The changed rows do not fit in the heap, so this fails unless the writer's buffer is bounded."""
    assert session()._jvm.Runtime.getRuntime().maxMemory() <= 1 << 30
    count = run.scaled(10_000_000, 1000)
    topic = here.store.create_topic("t", schema=changes.SCHEMA, key=key, partitions=PARTITIONS)
    for start in range(0, count, BATCH_ROWS):
        partition = None if key else start // BATCH_ROWS % PARTITIONS
        topic.push_table(changes.changes(start, min(BATCH_ROWS, count - start), count), partition=partition)
    here.store.maintain()
    tables = _with_delta_copy(here, "t")
    rows, of = [], f"{count:,} rows{'' if key else ' without a key'}"
    for share, where in [("", "")] if key else [("", ""), ("1% of ", " WHERE version % 100 = 0")]:
        times = _change(run, tables, [f"UPDATE {table} SET amount = amount + 1{where}" for table in tables])
        rows.append(Row(f"UPDATE of {share}{of}, with a 1 GB heap", PEER, "s", *times))
    return rows


def streams(run: Run, here: Place) -> list[Row]:
    count, numbers = run.scaled(4_000_000, 1000), itertools.count()
    large, small = _fill(here, "large", count), _fill(here, "small", 100)

    session().createDataFrame(wide(0, 100)).createOrReplaceTempView("added")

    def start(source: str, **trigger: object):
        name = f"copy{next(numbers)}"
        reader, path = session().readStream, _delta_path(source)
        frame = reader.table(source) if path is None else reader.format("delta").load(path)
        writer = frame.writeStream.trigger(**trigger)
        writer.option("checkpointLocation", tempfile.mkdtemp(dir=here.directory))
        if path is None:
            return writer.toTable(f"jjq.{name}")
        return writer.format("delta").start(str(here.directory / name))

    def copy(source: str) -> float:
        began = time.perf_counter()
        query = start(source, availableNow=True)
        query.awaitTermination()
        taken = time.perf_counter() - began
        assert sum(each.numInputRows for each in query.recentProgress) == count
        return taken

    def micro_batch(source: str) -> float:
        query = start(source, processingTime="0 seconds")
        try:
            query.processAllAvailable()
            for _ in range(run.amount(5, 1)):
                session().sql(f"INSERT INTO {source} SELECT /*+ COALESCE(1) */ * FROM added")
                query.processAllAvailable()
            batches = [each for each in query.recentProgress if each.numInputRows and each.batchId]
        finally:
            query.stop()
        return statistics.median(each.durationMs["triggerExecution"] for each in batches) / 1000

    rows = []
    for what, measure, tables in (
        ("micro-batch of 100 rows", micro_batch, small),
        (f"stream copy of {count:,} rows", copy, large),
    ):
        ours, theirs = run.interleave({each: functools.partial(measure, each) for each in tables}, 3).values()
        rows.append(Row(what, PEER, "s", ours, theirs, at_most(1)))
    return rows


def columnar_stream(run: Run, here: Place) -> list[Row]:
    """Guards the decision to give streams columnar reads. The times leave out the start of the query."""
    count = run.scaled(4_000_000, 1000)
    topic = here.store.create_topic("t", schema=wide(0, 0).schema)
    for start in range(0, count, BATCH_ROWS):
        topic.push_table(wide(start, min(BATCH_ROWS, count - start)))

    def measure(columnar: bool) -> float:
        session().conf.set("spark.jjq.columnarReads", columnar)
        query = here.run_stream(session().readStream.table("jjq.t").where("delay > 50").select("carrier", "delay"))
        return sum(each.durationMs["addBatch"] for each in query.recentProgress) / 1000

    ours, rows = run.interleave({str(each): functools.partial(measure, each) for each in (True, False)}, 3).values()
    return [
        Row(
            "stream that filters and keeps 2 of 20 columns", "jjq without columnar reads", "s", ours, rows, at_most(0.8)
        )
    ]
