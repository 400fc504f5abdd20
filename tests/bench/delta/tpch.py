"""A benchmark derived from TPC-H, at scales 1 and 10. It is not an audited run, and is not comparable with published results.

The data comes from `tpchgen-cli` and the 22 queries from Spark's test jar. Both are downloaded on first use.
"""

import contextlib
import shutil
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

import jjq
from pyspark_jjq import register_catalog
from tests.bench.delta import PEER, SPARK
from tests.bench.kafka.artifacts import jar, package
from tests.bench.run import Run
from tests.bench.spark_session import Place, session
from tests.bench.table import Row, at_most
from tests.support import services

GENERATOR = ("tpchgen-cli", "2.0.2")
LOAD_ROWS = 350_000  # about one segment of lineitem
WARM_UP = (1, 3, 13)
DELTA = "spark_catalog.tpch"


def queries(cache: Path) -> dict[int, str]:
    with zipfile.ZipFile(jar(cache, f"org.apache.spark:spark-sql_2.13:{SPARK}:jar:tests")) as archive:
        return {number: archive.read(f"tpch/q{number}.sql").decode() for number in range(1, 23)}


def generate(run: Run, directory: Path, scale: float) -> list[Path]:
    program, scale = package(run.cache, *GENERATOR) / "bin" / GENERATOR[0], 0.01 if run.quick else scale * run.scale
    subprocess.run([program, "-s", str(scale), "--format=parquet", f"--output-dir={directory}"], check=True)
    return sorted(directory.glob("*.parquet"))


def load(store: jjq.Store, files: list[Path], compression: str | None) -> int:
    """Create a topic for each file, and return the bytes of lineitem."""
    for path in files:
        with pq.ParquetFile(path) as file:
            topic = store.create_topic(path.stem, schema=file.schema_arrow, compression=compression)
            for number, batch in enumerate(file.iter_batches(LOAD_ROWS)):
                topic.push_table(pa.table(batch), writer_id=path.stem, batch_id=number)
    return sum(each.bytes for each in store.topic("lineitem").segments())


def load_delta(directory: Path, files: list[Path]) -> int:
    session().sql(f"CREATE SCHEMA {DELTA} LOCATION '{directory}'")
    for path in files:
        session().read.parquet(str(path)).write.format("delta").saveAsTable(f"{DELTA}.{path.stem}")
    return sum(each.stat().st_size for each in (directory / "lineitem").glob("*.parquet"))


def time_queries(texts: dict[int, str], catalogs: list[str], scale: int) -> dict[str, dict[int, float]]:
    """Time each query once in each catalog. They take turns to go first, because the first run compiles the code."""
    spark, times = session(), {each: {} for each in catalogs}
    spark.conf.set("spark.sql.shuffle.partitions", str(2 * scale))
    for number in (*WARM_UP, *texts):
        results, first = [], number % len(catalogs)
        for catalog in catalogs[first:] + catalogs[:first]:
            spark.sql(f"USE {catalog}")
            started = time.perf_counter()
            results.append(sorted(spark.sql(texts[number]).collect()))
            times[catalog][number] = time.perf_counter() - started
        assert all(each == results[0] for each in results), f"query {number} has different results"
        print(f"query {number}:", *(f"{name} {own[number]:.2f} s" for name, own in times.items()), file=sys.stderr)
    return times


def compare(
    run: Run, here: Place, stores: dict[str, tuple[jjq.Store, str | None, float | None]], scale: int = 1
) -> list[Row]:
    """`stores` has each side's store, compression and target."""
    files, sizes, rows = generate(run, here.directory / "generated", scale), {}, []
    for name, (store, compression, _) in stores.items():
        sizes[name] = load(store, files, compression)
        register_catalog(session(), name, **Place(here.directory, store).options)
    delta_bytes = load_delta(here.directory / "delta", files)
    shutil.rmtree(here.directory / "generated")  # leaves the page cache to the tables
    times = time_queries(queries(run.cache), [*stores, DELTA], scale)
    for name, (*_, target) in stores.items():
        ours, theirs = times[name], times[DELTA]
        worst = sorted(((ours[number] / theirs[number], number) for number in ours), reverse=True)[:3]
        rows += [
            Row(
                f"All 22 queries, scale {scale}, {name}",
                PEER,
                "s",
                [sum(ours.values())],
                [sum(theirs.values())],
                target and at_most(target),
            ),
            *(
                Row(f"{rank} query ({number}), scale {scale}, {name}", PEER, "s", [ours[number]], [theirs[number]])
                for rank, (_, number) in zip(("Worst", "Second worst", "Third worst"), worst, strict=True)
            ),
            Row(f"Size of lineitem, scale {scale}, {name}", PEER, "B", [sizes[name]], [delta_bytes]),
        ]
    return rows


def in_directory(run: Run, here: Place) -> list[Row]:
    with jjq.open(here.directory / "zstd") as compressed:
        return compare(run, here, {"uncompressed": (here.store, None, 0.9), "zstd": (compressed, "zstd", 1.1)})


def at_scale_10(run: Run, here: Place) -> list[Row]:
    return compare(run, here, {"zstd": (here.store, "zstd", 1.0)}, scale=10)


def in_shared_store(run: Run, here: Place) -> list[Row]:
    """The servers share Spark's cores, while Delta Lake still reads the local disk."""
    with contextlib.ExitStack() as stack:
        postgres, minio = stack.enter_context(services.Postgres()), stack.enter_context(services.Minio())
        store = stack.enter_context(jjq.open(postgres.new_database().url, data=minio.new_bucket().url))
        return compare(run, here, {"shared": (store, "zstd", None)})
