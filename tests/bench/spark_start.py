"""What a new Spark application pays before its first rows. All sides run on the Spark that Delta Lake needs."""

import contextlib
import functools
import json
import os
import shlex
import subprocess
import sys
import uuid

from confluent_kafka.admin import AdminClient, NewTopic

import jjq
from tests.bench import start_job
from tests.bench.delta import delta_environment
from tests.bench.kafka import environment as kafka_environment
from tests.bench.kafka.artifacts import Missing, fetch
from tests.bench.kafka.broker import broker
from tests.bench.run import Run
from tests.bench.table import Row, at_most
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_10

RELEASE = f"jjq {V0_10}"
FORMATS = {"jjq": "jjq", "Parquet": "parquet", "Kafka": "kafka", "Delta Lake": "delta", RELEASE: "jjq"}


def _environments(run: Run) -> dict[str, dict[str, str]]:
    delta = delta_environment(run.cache)
    plain = delta | {"PYSPARK_SUBMIT_ARGS": shlex.join(["pyspark-shell"])}
    found = {"jjq": plain, "Parquet": plain, "Kafka": kafka_environment(fetch(run.cache)), "Delta Lake": delta}
    found[RELEASE] = plain | {"PYTHONPATH": V0_10.environment()["PYTHONPATH"] + os.pathsep + plain["PYTHONPATH"]}
    found["jjq"] = plain | {"PYTHONPATH": os.pathsep.join(filter(None, [plain["PYTHONPATH"], os.getenv("PYTHONPATH")]))}
    own = {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    return {side: variables | own for side, variables in found.items()}


def _measure(run: Run, workload: str, side: str, environment: dict[str, str], address: str) -> dict[str, float]:
    names = [f"t{uuid.uuid4().hex}" for _ in range(1 if workload == "job" else run.amount(10, 2))]
    if FORMATS[side] == "kafka":
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        for created in admin.create_topics(
            [NewTopic(name + end, 1) for name in names for end in ("", "_out")]
        ).values():
            created.result()
    with run.place() as folder, contextlib.chdir(folder):
        for name in names:
            start_job.feed(FORMATS[side], address, name, 1000)
        command = [sys.executable, start_job.__file__, workload, FORMATS[side], address, *names]
        with with_earlier_format("store") if side == RELEASE else contextlib.nullcontext():
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr[-3000:]
        if FORMATS[side] == "jjq":
            with jjq.open("store", maintenance=False) as store:
                assert all(store.topic(f"{name}_out").offsets()[0].end >= 500 for name in names)
    return json.loads(done.stdout.splitlines()[-1])


def start(run: Run) -> list[Row]:
    try:
        environments, server = _environments(run), fetch(run.cache).server
    except Missing as why:
        return [Row("a job of 1,000 rows", "Parquet", "s", skipped=str(why))]
    for side in ("jjq", RELEASE):  # compiles the adapter, as only the first job on a machine does
        compiles = "import pyspark, pyspark_jjq.%s.jar as jar; jar.cached_jar(pyspark.__version__)"
        package = "adapter" if side == "jjq" else "catalog"
        subprocess.run([sys.executable, "-c", compiles % package], env=environments[side], check=True)
    with run.place() as place, broker(place, server) as address:
        sides = {
            side: functools.partial(_measure, run, side=side, environment=each, address=address)
            for side, each in environments.items()
        }
        jobs = {side: [measure("job")] for side, measure in sides.items()}
        for _ in range(run.amount(2, 0)):
            for side in ("jjq", "Parquet"):
                jobs[side].append(sides[side]("job"))
        streams = {side: [measure("streams")] for side, measure in sides.items()}

    def row(what, figures, name, peer, unit, target=None):
        theirs = [each[name] for each in figures[peer]]
        return Row(what, peer, unit, [each[name] for each in figures["jjq"]][: len(theirs)], theirs, target)

    rows = []
    for what, figures in (("a job of 1,000 rows", jobs), ("first batches of ten streams", streams)):
        rows += [
            row(what, figures, "seconds", peer, "s", at_most(1.25) if peer == "Parquet" else None)
            for peer in list(FORMATS)[1:]
        ]
        rows.append(row(f"{what}: Python processes", figures, "processes", RELEASE, ""))
        rows.append(row(f"{what}: their memory", figures, "memory", RELEASE, "B"))
    what = "addBatch for 100 rows"
    return rows + [
        row(what, streams, "addBatch", peer, "s", at_most(0.6) if peer == RELEASE else None)
        for peer in list(FORMATS)[1:]
    ]


def first_run(run: Run) -> list[Row]:
    """Each round has a new cache, as a new container does. Its second job finds the adapter there."""
    try:
        environment = _environments(run)["jjq"]
    except Missing as why:
        return [Row("the first job", "Parquet", "s", skipped=str(why))]
    first, later, theirs = [], [], []
    for _ in range(run.amount(3, 1)):
        with run.place() as cache:
            variables = environment | {"XDG_CACHE_HOME": str(cache.absolute())}
            for side, times in (("jjq", first), ("Parquet", theirs), ("jjq", later)):
                times.append(_measure(run, "job", side, variables, "")["seconds"])
            assert list(cache.rglob("*.jar"))
    return [
        Row("the first job, which compiles the adapter", "Parquet", "s", first, theirs, at_most(1.25)),
        Row("the next job", "Parquet", "s", later, theirs, at_most(1.25)),
    ]


BENCHMARKS = {"spark-start": start, "spark-first-run": first_run}
