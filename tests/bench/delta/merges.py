"""The usual upsert of a stream: a MERGE in foreachBatch, into a large keyed table.

Nine in ten rows update scattered keys, and the others are new. The table is checked after each stream.
"""

import functools

import numpy as np
from pyspark.sql import DataFrame

from tests.bench.delta import PEER
from tests.bench.lookups import customers, fill
from tests.bench.run import Run, seconds
from tests.bench.spark_session import Place, session
from tests.bench.table import Row, at_most
from tests.support.merges import SETTING, with_setting

BATCH_ROWS = 2000
SCAN = "MERGE with a full scan"
UPSERT = "a plain upsert"
MERGE = (
    "MERGE INTO {} t USING changes s ON t.id = s.id "
    "WHEN MATCHED AND s.version > t.version THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
)


class ChangeStreams:
    """Runs one stream after another, each with newer versions of the customers."""

    def __init__(self, here: Place, key_count: int) -> None:
        self._here = here
        self._key_count = key_count
        self._random = np.random.default_rng(2)
        self._version = 1
        fill(here.store, key_count)

    def measure(self, batch_count: int, table: str = "jjq.customers", *, merges: bool = True) -> list[float]:
        """Return the seconds of each micro-batch."""

        def merge(changes: DataFrame, _: int) -> None:
            changes.createOrReplaceTempView("changes")
            changes.sparkSession.sql(MERGE.format(table))

        earlier_version = self._version
        source = self._here.store.create_topic(f"changes{earlier_version}", schema=customers(np.arange(1), 0).schema)
        writer = session().readStream.table(f"jjq.{source.name}").writeStream
        writer = writer.option("checkpointLocation", str(self._here.directory / source.name))
        versions_by_id = {}
        query = None
        for _ in range(batch_count):
            ids = self._next_ids()
            versions_by_id |= dict.fromkeys(ids.tolist(), self._version)
            source.push_table(customers(ids, self._version))
            if query is None:  # an earlier start would add an empty micro-batch
                query = writer.foreachBatch(merge).start() if merges else writer.toTable(table)
            query.processAllAvailable()
        query.stop()
        changed_rows = session().sql(f"SELECT id, version FROM {table} WHERE version > {earlier_version}").collect()
        assert sorted(changed_rows) == sorted(versions_by_id.items())
        reports = [report for report in query.recentProgress if report["numInputRows"]]
        return [report["durationMs"]["triggerExecution"] / 1000 for report in reports]

    def _next_ids(self) -> np.ndarray:
        self._version += 1
        old_ids = self._random.choice(self._key_count, BATCH_ROWS * 9 // 10, replace=False)
        new_ids = self._key_count + self._version * BATCH_ROWS + np.arange(BATCH_ROWS // 10)
        return np.concatenate([old_ids, new_ids])


def micro_batches(run: Run, here: Place) -> list[Row]:
    """Delta Lake has deletion vectors, and a table without earlier changes."""
    key_count = run.scaled(5_000_000, 5000)
    streams = ChangeStreams(here, key_count)
    delta_path = here.directory / "delta"
    delta_writer = session().table("jjq.customers").write.format("delta")
    delta_writer.option("delta.enableDeletionVectors", "true").save(str(delta_path))
    with with_setting(session(), SETTING, False):
        scan_s = streams.measure(3)
    merge_s = streams.measure(run.amount(14, 5))
    upsert_s = streams.measure(run.amount(14, 5), merges=False)
    delta_s = streams.measure(3, f"delta.`{delta_path}`")
    what = f"MERGE of {BATCH_ROWS:,} rows into {key_count:,} keys"
    return [
        Row(what, PEER, "s", merge_s[-2:], delta_s[-2:]),
        Row("the same micro-batch, against a scan", SCAN, "s", merge_s[-2:], scan_s[-2:]),
        Row("the same micro-batch, against an upsert", UPSERT, "s", merge_s[-5:], upsert_s[-5:], at_most(4)),
        Row("the slowest micro-batch, before the copy exists", SCAN, "s", [max(merge_s)], scan_s[-1:]),
    ]


def large_table(run: Run, here: Place) -> list[Row]:
    key_count = run.scaled(20_000_000, 5000)
    streams = ChangeStreams(here, key_count)
    merge_s = streams.measure(run.amount(16, 5))
    upsert_s = streams.measure(run.amount(16, 5), merges=False)
    what = f"MERGE of {BATCH_ROWS:,} rows into {key_count:,} keys"
    return [Row(what, UPSERT, "s", merge_s[-5:], upsert_s[-5:], at_most(4))]


def large_source(run: Run, here: Place) -> list[Row]:
    """The source changes every row, so saving it gains nothing. Each side has a table of its own."""
    key_count = run.scaled(2_000_000, 5000)
    first_rows = customers(np.arange(key_count), 0)
    here.store.create_topic("source", schema=first_rows.schema).push_table(first_rows)
    versions = {"by_keys": 0, "by_scan": 0}
    for name in versions:
        here.store.create_topic(name, schema=first_rows.schema, key="id", partitions=4).push_table(first_rows)

    def merge_all(name: str) -> float:
        here.store.maintain()
        versions[name] += 1
        changes = session().sql(f"SELECT * EXCEPT (version), {versions[name]}L AS version FROM jjq.source")
        changes.createOrReplaceTempView("changes")
        with with_setting(session(), SETTING, name == "by_keys"):
            return seconds(lambda: session().sql(MERGE.format(f"jjq.{name}")))

    times = run.interleave({name: functools.partial(merge_all, name) for name in versions}, 3)
    for name, version in versions.items():
        assert session().table(f"jjq.{name}").where(f"version = {version}").count() == key_count
    return [Row(f"MERGE of all {key_count:,} keys", SCAN, "s", *times.values(), at_most(1.15))]
