"""Copies of the last release's example jobs run on the current jjq."""

import json

from tests.support.copied_jobs import copied_jobs
from tests.support.debezium import INT, Table, current
from tests.support.example_jobs import read

FLIGHTS = """flight,carrier,at
1,AA,2013-01-01T10:00:00Z
2,AA,2013-01-01T10:10:00Z
3,UA,2013-01-09T10:00:00Z
"""


def test_jobs_of_the_last_release_write_the_right_rows(spark, store, tmp_path):
    files = tmp_path / "files"
    files.mkdir()
    (files / "flights.csv").write_text(FLIGHTS)

    with copied_jobs(tmp_path) as modules:

        def stream(name, *words):
            modules[name].main([f"--store={store.path}", f"--checkpoint={tmp_path / name}", *words], spark)

        stream("ingest", f"--files={files}", "--output=flights")
        assert read(store, "flights")["flight"].to_pylist() == [1, 2, 3]

        stream("route", "--topic=flights", "--to=united=carrier = 'UA'")
        assert [json.loads(value)["flight"] for value in read(store, "united")["value"].to_pylist()] == [3]

        stream("sessionize", "--topic=flights", "--time=at", "--key=carrier", "--output=sessions")
        assert read(store, "sessions", columns=["carrier", "records"]).to_pylist() == [{"carrier": "AA", "records": 2}]

        stream("archive", "--topic=flights", "--time=at", f"--output={tmp_path / 'lake'}")
        assert sorted(row.flight for row in spark.read.parquet(str(tmp_path / "lake")).collect()) == [1, 2, 3]

        modules["replay"].main(
            [f"--store={store.path}", "--topic=flights", "--where=flight > 1", "--output=again"], spark
        )
        assert read(store, "again")["flight"].to_pylist() == [2, 3]

        Table(store.create_topic("events"), {"id": INT}).insert(id=1)
        stream("cdc", "--topic=events", "--output=orders")
        assert current(store) == [(1,)]
