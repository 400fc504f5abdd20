"""A Spark scan of an evicted topic, compared with a bare Python source that reads the same objects with pyarrow."""

from tests.bench.cold import Setup, build, with_bucket
from tests.bench.run import Run
from tests.bench.spark_limits import ObjectsSource
from tests.bench.spark_session import read_rate, session
from tests.bench.table import Row, at_least
from tests.support.cold import data_keys


def scan(run: Run, setup: Setup) -> list[Row]:
    path, url = setup.directory / "store", setup.bucket.url
    count, keys = build(path, setup.history_bytes, url), ",".join(data_keys(setup.bucket))
    session().dataSource.register(ObjectsSource)
    sides = {
        "ours": lambda: read_rate(count, session().read.format("jjq").load(str(path), topic="t")),
        "bare": lambda: read_rate(count, session().read.format("objects_limit").load(url=url, keys=keys)),
    }
    found = run.interleave(sides, 3)
    return [
        Row("Spark scan of an evicted topic, 1 KB", "pyarrow on the same objects", "/s", *found.values(), at_least(0.9))
    ]


BENCHMARKS = {"spark-cold": with_bucket(scan)}
