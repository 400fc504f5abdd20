"""A deployment on eight hosts that share no directory, set up as the guides say. It loses a worker and a broker."""

import compileall
import json
import os
import re
import sys
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

import pytest

import jjq
from spark_jobs import demo, nyc2013
from tests.support import programs, services
from tests.support.cluster import wait_until
from tests.support.host_servers import DATA, S3, STORE, give_credentials, start_servers
from tests.support.hosts import HOME, ROOT, WORK, network, require_namespaces
from tests.support.kafka_tools import downloaded
from tests.support.service_fixtures import required
from tests.support.spark_tuning import JVM

BROKERS, WORKERS = ("broker1", "broker2"), ("worker1", "worker2")
CHECKPOINTS = f"s3a://{services.BUCKET}/checkpoints"
FLIGHT = f"jjq+tls://{','.join(BROKERS)}"
CERTIFICATE = f"{HOME}/server.crt"
UNTIL = datetime(2013, 1, 8, tzinfo=UTC)  # the flights become an object, and the weather stays in the database
ROWS_PER_BATCH = 2100
WAIT_S = 240

SPARK = {
    "spark.master": "spark://master:7077",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.shuffle.partitions": 2,
    "spark.ui.enabled": "false",
    "spark.driver.memory": "768m",
    "spark.executor.memory": "640m",
    "spark.cores.max": 2,
    "spark.scheduler.minRegisteredResourcesRatio": 1.0,
    # The executors write the job's state to the checkpoint, so it cannot be on the driver's disk.
    "spark.hadoop.fs.s3a.endpoint": f"http://{S3}",
    "spark.hadoop.fs.s3a.endpoint.region": services.REGION,
    "spark.hadoop.fs.s3a.path.style.access": "true",
    "spark.hadoop.fs.s3a.input.stream.type": "classic",
    "spark.hadoop.fs.s3a.aws.credentials.provider": (
        "software.amazon.awssdk.auth.credentials.EnvironmentVariableCredentialsProvider"
    ),
    # By default, Spark waits for minutes for a silent host.
    "spark.network.timeout": "20s",
    "spark.network.timeoutInterval": "2s",
    "spark.executor.heartbeatInterval": "2s",
    "spark.shuffle.io.maxRetries": 0,
    "spark.shuffle.io.connectionCreationTimeout": "5s",
}


@pytest.fixture
def hosts(spark_home, tmp_path):
    """Hosts with PostgreSQL and MinIO running on `servers`. The end of every log is shown if the test fails."""
    required(require_namespaces)
    postgres, minio = (required(programs.find, each) for each in ("postgres", "minio"))
    (hadoop,) = (spark_home / "jars").glob("hadoop-client-api-*.jar")
    s3a = required(downloaded, ("org.apache.hadoop", "hadoop-aws", hadoop.stem.rpartition("-")[2]))
    for package in ("broker", "connector"):  # the hosts cannot cache bytecode
        compileall.compile_dir(ROOT / package, quiet=2)
    names = ("servers", *BROKERS, "master", *WORKERS, "driver", "client")
    with network(names, tmp_path, postgres.parents[1], minio.parent, s3a) as found:
        for name in ("master", *WORKERS, "driver"):
            found[name].environment |= {
                "SPARK_HOME": str(spark_home),
                "SPARK_DIST_CLASSPATH": f"{s3a}/*",
                "PYSPARK_PYTHON": sys.executable,
            }
        for name in (*BROKERS, *WORKERS, "driver"):
            give_credentials(found[name])
        found["client"].environment["AWS_EC2_METADATA_DISABLED"] = "true"
        start_servers(found["servers"], postgres, minio)
        yield found
    for log in sorted(tmp_path.glob("*.log")):
        lines = [each[:300] for each in log.read_text(errors="replace").splitlines() if not each.startswith("\tat ")]
        print(f"--- {log.name}", *lines[-30:], sep="\n")


def start_brokers(hosts):
    """Create the store, and serve it with TLS. Only the driver and the client get a token."""
    first = hosts[BROKERS[0]]
    first.run(f"JJQ_DATA={DATA}", "jjq", "topic", "create", "orders", "--partitions=24", "--store", STORE)
    token = re.search(rb"jjq_[\w-]+", first.run("jjq", "token", "create", "app", "--admin=*", "--store", STORE))[0]
    first.run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", 2),
        *("-keyout", "server.key", "-out", "server.crt", "-subj", "/CN=jjq"),
        *("-addext", "subjectAltName=" + ",".join(f"DNS:{each}" for each in BROKERS)),
    )
    certificate, key = (first.path(f"{WORK}/server.{each}").read_text() for each in ("crt", "key"))
    for name in (*BROKERS, *WORKERS, "driver", "client"):
        hosts[name].write(CERTIFICATE, certificate)
    for name in ("driver", "client"):
        hosts[name].environment |= {"JJQ_TOKEN": token.decode(), "JJQ_TLS_CA": CERTIFICATE}
    flags = ("--host=0.0.0.0", "--kafka-port=9092", f"--tls-cert={CERTIFICATE}", "--tls-key=server.key", "--json")
    started = []
    for name in BROKERS:
        hosts[name].write(f"{WORK}/server.key", key, 0o600)
        started.append(hosts[name].start("broker", "jjq", "serve", "--store", STORE, *flags))
    wait_until(lambda: all('"pid"' in each.output() for each in started))


def start_spark(hosts, spark_home, jvm):
    """Start a standalone master and its workers. Each finds its address from its host's name."""

    def start(name, role, *arguments):
        variables = (f"SPARK_DAEMON_JAVA_OPTS={jvm}", "SPARK_DAEMON_MEMORY=256m")
        main = f"org.apache.spark.deploy.{role.lower()}.{role}"
        launcher = (f"SPARK_LAUNCHER_OPTS={JVM}", spark_home / "bin" / "spark-class")
        return hosts[name].start("spark", *variables, *launcher, main, *arguments)

    master = start("master", "Master")
    wait_until(lambda: "ALIVE" in master.output())
    for name in WORKERS:
        start(name, "Worker", SPARK["spark.master"], "--cores", 1, "--memory", "640m", "--work-dir", WORK)
    return master


def submit(driver, spark_home, jvm):
    settings = SPARK | {"spark.driver.extraJavaOptions": jvm, "spark.executor.extraJavaOptions": jvm}
    return driver.start(
        "job",
        *(f"SPARK_LAUNCHER_OPTS={JVM}", spark_home / "bin" / "spark-submit"),
        *(f"--conf={name}={value}" for name, value in settings.items()),
        *(Path(__file__).with_name("programs") / "hosts_job.py", FLIGHT, f"{CHECKPOINTS}/copy"),
        *("--store", STORE, "--checkpoint", f"{CHECKPOINTS}/delays", "--rows", ROWS_PER_BATCH),
    )


def events(kafka, kind):
    lines = kafka.output().split("\n")[:-1]
    return [json.loads(each) for each in lines if each.startswith(f'{{"event": "{kind}"')]


def sql(hosts, query):
    return hosts["servers"].run("psql", "-XAtc", query).decode().strip()


def sessions(hosts, host, condition="true"):
    return int(
        sql(hosts, f"SELECT count(*) FROM pg_stat_activity WHERE client_addr = '{host.address}' AND {condition}")
    )


def stateful_task(worker):
    """Return the ID of the task that a worker's only core is running, if it is one of the demo's job."""
    for log in worker.path(WORK).glob("app-*/*/stderr"):
        latest = log.read_text(errors="replace").rpartition("Running task")[2]
        if "Retrieved version" in latest and "Finished task" not in latest:
            return re.search(r"\(TID \d+\)", latest)[0]
    return None


def cut_busy_worker(hosts, job):
    """Cut a worker off in the middle of a task, and return the task's ID."""

    def attempt():
        assert "delays finished" not in job.output()
        for worker in (hosts[name] for name in WORKERS):
            if task := stateful_task(worker):
                hosts.cut(worker)
                if task == stateful_task(worker):
                    return task
                hosts.reconnect(worker)  # the task finished first
        return None

    return wait_until(attempt, WAIT_S)


def cut_busy_broker(hosts, broker):
    """Cut a broker off while its append waits in PostgreSQL, which then commits it. The reply is lost."""
    lock = hosts["servers"].start("lock", "psql", "-X")
    lock.process.stdin.write(b"BEGIN; LOCK TABLE jjq.batches IN SHARE MODE;\n")
    lock.process.stdin.flush()
    wait_until(lambda: sessions(hosts, broker, "wait_event_type = 'Lock' AND query LIKE '%append_topic%'"))
    hosts.cut(broker)
    lock.finish(WAIT_S)


def read(*topics):
    """Runs on the client's host."""
    with jjq.connect(FLIGHT, token=os.environ["JJQ_TOKEN"], tls_ca=CERTIFICATE) as store:
        tables = [store.topic(each).read(metadata=["_key", "_partition", "_offset"]).read_all() for each in topics]
    found = [each.rename_columns([name.lstrip("_") for name in each.column_names]).to_pylist() for each in tables]
    return [[each | {"key": each["key"].decode()} for each in records] for records in found]


def by_key(records):
    found = defaultdict(list)
    for each in records:
        found[each["key"]].append(int(each["value"]))
    return found


def places(records):
    return sorted((each["partition"], each["offset"], int(each["value"])) for each in records)


def assert_separate(hosts):
    for host in hosts.values():
        host.run("touch", *(f"{each}/{host.name}.own" for each in ("/tmp", "/dev/shm", HOME, WORK)))
    for host in hosts.values():
        seen = host.run("find", "/tmp/", "/dev/shm/", "-maxdepth", 2, "-name", "*.own", "-printf", "%f\n")
        assert set(seen.decode().split()) == {f"{host.name}.own"}
        assert host.run("find", "/", "/var/tmp", ROOT, sys.prefix, "-maxdepth", 0, "-writable") == b""
        assert host.run("ip", "route", "show", "default") == b""


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
def test_results_are_exact_after_a_worker_and_a_broker_are_cut_off(hosts, spark_home):
    driver, client, jvm = hosts["driver"], hosts["client"], os.environ["SPARK_SUBMIT_OPTS"]
    assert_separate(hosts)
    master = start_spark(hosts, spark_home, jvm)
    start_brokers(hosts)
    sources, workspace = nyc2013.find_sources(), demo.Workspace(STORE, Path())
    flights, weather = nyc2013.with_closing_records(
        nyc2013.read_flights(sources.flights, UNTIL), nyc2013.read_weather(sources.weather, UNTIL)
    )
    driver.call(demo.push, workspace, {"flights": flights, "weather": weather}, print)
    wait_until(lambda: master.output().count("Registering worker") == len(WORKERS))

    job = submit(driver, spark_home, jvm)
    bootstrap = ",".join(f"{name}:9092" for name in BROKERS)
    kafka = client.start(
        "kafka", sys.executable, Path(__file__).with_name("programs") / "hosts_kafka_client.py", bootstrap
    )
    (started,) = wait_until(lambda: events(kafka, "started"))
    assert started["brokers"] == list(BROKERS)
    broker = hosts[started["coordinator"]]
    wait_until(lambda: re.search(r"^  batch +0 ", job.output(), re.MULTILINE) and events(kafka, "received"), WAIT_S)

    task = cut_busy_worker(hosts, job)
    cut_busy_broker(hosts, broker)
    before = len(events(kafka, "acknowledged"))

    # Everything continues without the two hosts, and PostgreSQL frees their connections.
    wait_until(lambda: "delays finished" in job.output(), WAIT_S)
    assert re.search(rf"Lost task .*{re.escape(task)}.*ExecutorLostFailure", job.output())
    assert max(each["seconds"] for each in events(kafka, "acknowledged")[before:]) > 5
    latest = events(kafka, "acknowledged")[-1]["value"]
    wait_until(lambda: {each["value"] for each in events(kafka, "received")} >= set(range(latest)), WAIT_S)
    wait_until(lambda: sessions(hosts, broker) == 0)

    # The broker returns, and takes its partitions and the group back.
    hosts.reconnect(broker)
    wait_until(lambda: sessions(hosts, broker, "query LIKE '%append_topic%'"))
    returned = len(events(kafka, "received"))
    wait_until(lambda: len(events(kafka, "received")) > returned + 200)  # several heartbeats and a commit
    kafka.finish(WAIT_S)
    driver.write(f"{WORK}/stop", "")
    job.finish(WAIT_S)

    delays = driver.call(demo.read_result, workspace)
    demo.require_same(delays, demo.expected_result(sources, UNTIL, delays.schema), "Spark's result against pandas'")
    (finished,), acknowledged, received = (events(kafka, each) for each in ("finished", "acknowledged", "received"))
    assert events(kafka, "error") == []
    assert sorted(each["value"] for each in acknowledged) == list(range(finished["sent"]))
    stored, copied = client.call(read, "orders", "copy")
    assert places(stored) == places(received) == places(acknowledged)
    in_order = by_key(sorted(acknowledged, key=lambda each: each["value"]))
    assert by_key(stored) == by_key(received) == by_key(copied) == in_order
    driver.call(demo.require_intact, workspace)
