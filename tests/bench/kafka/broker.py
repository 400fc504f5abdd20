"""A single-node Kafka broker on a free local port."""

import contextlib
import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession

from tests.support.ports import free_port

HEAP = "1g"  # the default in Kafka's start script
START_S = 60
CLUSTER = "bench-bench-bench-benQ"  # any 16 bytes

# Throughput tuning. By default Kafka sends 16 KB batches without waiting and returns 500 records per poll.
PRODUCER = {"kafka.batch.size": 512 << 10, "kafka.linger.ms": 20, "kafka.buffer.memory": 128 << 20}
CONSUMER = {"kafka.max.poll.records": 5000}

_PROPERTIES = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{advertised}
controller.listener.names=CONTROLLER
log.dirs={logs}
log.cleaner.backoff.ms=1000
auto.create.topics.enable=false
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
"""


class Kafka:
    """Accesses a broker through the Java clients bundled with Spark's connector, so no Python client is needed."""

    def __init__(self, spark: SparkSession, address: str) -> None:
        self.spark, self.address = spark, address
        self._jvm: Any = spark._jvm
        admin = self._properties({"bootstrap.servers": address})
        self._admin = self._jvm.org.apache.kafka.clients.admin.AdminClient.create(admin)

    def create(self, names: Sequence[str], partitions: int) -> None:
        topics = self._jvm.java.util.ArrayList()
        for name in names:
            topics.add(self._jvm.org.apache.kafka.clients.admin.NewTopic(name, partitions, 1))
        self._admin.createTopics(topics).all().get()

    def fill(self, frame: DataFrame, topic: str, partitions: int) -> str:
        """Create a topic and write the rows with Spark's Kafka sink."""
        self.create([topic], partitions)
        frame.write.format("kafka").options(**self.options(topic=topic), **PRODUCER).mode("append").save()
        return topic

    def options(self, **more: object) -> dict[str, Any]:
        return {"kafka.bootstrap.servers": self.address, **more}

    def read(self, topic: str, **more: object) -> DataFrame:
        return self.spark.read.format("kafka").options(**self.options(subscribe=topic, **more)).load()

    def read_stream(self, topic: str, **more: object) -> DataFrame:
        options = self.options(subscribe=topic, startingOffsets="earliest") | more
        return self.spark.readStream.format("kafka").options(**options).load()

    def _properties(self, values: dict[str, str]) -> Any:
        made = self._jvm.java.util.Properties()
        for name, value in values.items():
            made.setProperty(name, value)
        return made


def java() -> str:
    home = os.environ.get("JAVA_HOME")
    return str(Path(home, "bin", "java")) if home else shutil.which("java") or "java"


def _die_with_parent() -> None:
    """Have the kernel kill the broker when its parent exits."""
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)


@contextlib.contextmanager
def broker(directory: Path, jars: Path) -> Iterator[str]:
    """Run a broker and yield its address. Its log and output go to `directory`."""
    port, controller = free_port(), free_port()
    with _running(directory, jars, port, controller):
        yield f"127.0.0.1:{port}"


def formatted(directory: Path, jars: Path, port: int, controller: int, advertised: int) -> list[str]:
    """Format a broker's directory, and return the command that starts the broker."""
    settings = directory / "server.properties"
    settings.write_text(
        _PROPERTIES.format(port=port, advertised=advertised, controller=controller, logs=directory / "kafka"),
        encoding="utf-8",
    )
    command = [java(), f"-Xmx{HEAP}", f"-Xms{HEAP}", "-XX:+UseG1GC", "-cp", f"{jars}/*"]
    formatting = [*command, "kafka.tools.StorageTool", "format", "-t", CLUSTER, "-c", str(settings)]
    subprocess.run(formatting, check=True, capture_output=True)
    return [*command, "kafka.Kafka", str(settings)]


@contextlib.contextmanager
def _running(directory: Path, jars: Path, port: int, controller: int) -> Iterator[None]:
    command = formatted(directory, jars, port, controller, port)
    output = directory / "kafka.out"
    with output.open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, preexec_fn=_die_with_parent)
        try:
            until = time.monotonic() + START_S
            while not listens(port):
                if process.poll() is not None or time.monotonic() > until:
                    raise RuntimeError(f"the broker did not start: {output.read_text(errors='replace')[-2000:]}")
                time.sleep(0.1)
            yield
        finally:
            process.kill()
            process.wait()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
