"""Auto CDC in a declarative pipeline, with late, repeated and deleting events."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

import jjq
from pyspark_jjq.adapter.jar import write_jar
from pyspark_jjq.versions import SPARK
from tests.support.spark_programs import PROGRAMS, run, with_connect, with_pipelines
from tests.support.stores import assert_intact

pytestmark = [
    *(pytest.mark.soak, pytest.mark.timeout(900), with_connect, with_pipelines),
    pytest.mark.skipif(SPARK < (4, 3), reason="needs Spark 4.3"),
]
FIRST = [(1, "gold", 3), (1, "free", 1), (1, "gold", 3), (2, "free", 1), (2, None, 3), (3, "free", 1), (4, "free", 2)]
# A late update, a repeat, a late update of a deleted key, a delete, a late delete, and a new key.
SECOND = [(1, "silver", 2), (1, "gold", 3), (2, "gold", 2), (3, None, 2), (4, None, 1), (5, "free", 1)]


def history_of(events):
    """Each value lasts until the next event of its key."""
    ordered = sorted(set(events), key=lambda event: (event[0], event[2]))
    return [
        (key, plan, start, following[2] if following[0] == key else None)
        for (key, plan, start), following in zip(ordered, [*ordered[1:], (None,)], strict=True)
        if plan is not None
    ]


def test_both_scd_types_survive_a_second_run_and_a_full_refresh(spark_home, tmp_path):
    shutil.copy(PROGRAMS / "auto_cdc.py", tmp_path)
    settings = {
        "spark.sql.catalog.jjq": "jjq.spark.Catalog",
        "spark.sql.shuffle.partitions": "1",
        "spark.sql.pipelines.maxFlowRetryAttempts": "0",
    }
    spec = {"name": "plans", "storage": (tmp_path / "checkpoints").as_uri(), "catalog": "jjq", "database": "topics"}
    spec |= {"libraries": [{"glob": {"include": "auto_cdc.py"}}], "configuration": settings}
    (tmp_path / "spark-pipeline.yml").write_text(json.dumps(spec))
    write_jar(jar := tmp_path / "catalog.jar")
    environment = {
        "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        "PYSPARK_SUBMIT_ARGS": f"--jars {jar} --driver-class-path {jar} --conf spark.sql.catalog.jjq.path={tmp_path}/store "
        "--conf spark.ui.enabled=false pyspark-shell",
    }
    with jjq.open(tmp_path / "store") as store:
        topic, events = store.create_topic("events", schema={"id": int, "plan": str, "version": int}), []
        for new, flags in ((FIRST, ()), (SECOND, ()), ([(3, "gold", 4)], ("--full-refresh-all",))):
            topic.push_many([dict(zip(topic.schema.names, event, strict=True)) for event in new])
            events += new
            run(Path(sys.executable).with_name("spark-pipelines"), "run", *flags, where=tmp_path, **environment)
            expected = history_of(events)
            plans = store.topic("plans").table(columns=["id", "plan"]).to_pylist()
            assert sorted(tuple(row.values()) for row in plans) == [row[:2] for row in expected if row[3] is None]
            history = store.topic("history").read(columns=["id", "plan", "__START_AT", "__END_AT"]).read_all()
            assert sorted((tuple(row.values()) for row in history.to_pylist()), key=lambda row: row[::2]) == expected
        assert_intact(store)
