"""Download and cache Kafka, its Spark connector and the matching Spark, using Maven and pip as configured."""

import functools
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

SERVER = ("org.apache.kafka", "kafka_2.13", "4.3.1")
CONNECTOR = ("org.apache.spark", "spark-sql-kafka-0-10_2.13")
NEWEST_CONNECTOR = "4.2.0"  # fallback if no connector matches the installed Spark
COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"  # the default lacks Java 17 support
IN_SPARK = "org.apache.hadoop,org.scala-lang,org.scala-lang.modules,org.slf4j"  # bundled with Spark
FETCH_S = 600

_POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>bench</groupId> <artifactId>bench</artifactId> <version>1</version> <packaging>pom</packaging>
  <dependencies>
    <dependency> <groupId>{}</groupId> <artifactId>{}</artifactId> <version>{}</version> </dependency>
  </dependencies>
</project>
"""


class Missing(Exception):
    """A required artifact or tool is unavailable."""


class Artifacts(NamedTuple):
    """The jar directories of the broker and the connector.

    `version` is the version of both the connector and its Spark. `spark` is that Spark's directory, or None if the
    installed Spark matches.
    """

    server: Path
    connector: Path
    version: str
    spark: Path | None


@functools.cache
def fetch(cache: Path) -> Artifacts:
    """Download the artifacts that are not cached. Raise Missing if one is unavailable."""
    installed = version("pyspark")
    server = jars(cache, *SERVER)
    try:
        return Artifacts(server, jars(cache, *CONNECTOR, installed, exclude=IN_SPARK), installed, None)
    except Missing:
        connector = jars(cache, *CONNECTOR, NEWEST_CONNECTOR, exclude=IN_SPARK)
        return Artifacts(server, connector, NEWEST_CONNECTOR, spark(cache, NEWEST_CONNECTOR))


def jars(cache: Path, group: str, artifact: str, number: str, exclude: str = "") -> Path:
    """Return a directory containing an artifact and its runtime dependencies."""
    name = f"{group}:{artifact}:{number}"
    place = cache / f"{artifact}-{number}"
    if place.is_dir():
        return place
    if shutil.which("mvn") is None:
        raise Missing("Maven (mvn), which fetches the broker and the connector, is not installed")
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="fetch-", dir=cache) as made:
        Path(made, "pom.xml").write_text(_POM.format(group, artifact, number), encoding="utf-8")
        command = ["mvn", "-B", "-q", COPY, "-DincludeScope=runtime", "-DoutputDirectory=jars"]
        _run([*command, *([f"-DexcludeGroupIds={exclude}"] if exclude else [])], f"Maven could not fetch {name}", made)
        publish(Path(made, "jars"), place)
    return place


def jar(cache: Path, coordinates: str) -> Path:
    """Return one artifact, without its dependencies."""
    place = cache / f"{coordinates.replace(':', '-')}.jar"
    if not place.exists():
        with tempfile.TemporaryDirectory(prefix="fetch-", dir=cache) as made:
            command = ["mvn", "-B", "-q", COPY.removesuffix("-dependencies"), f"-Dartifact={coordinates}"]
            _run([*command, f"-DoutputDirectory={made}"], f"Maven could not fetch {coordinates}", made)
            next(Path(made).glob("*.jar")).rename(place)
    return place


def spark(cache: Path, number: str) -> Path:
    """Return a PYTHONPATH directory with this Spark version. It uses the installed Spark's dependencies."""
    return package(cache, "pyspark", number)


def package(cache: Path, name: str, number: str) -> Path:
    """Return a directory with a Python package, without its dependencies."""
    place = cache / f"{name}-{number}"
    if place.is_dir():
        return place
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="fetch-", dir=cache) as made:
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-input"]
        command += [
            "--no-deps",
            "--no-build-isolation",
            "--use-pep517",
            "--target",
            f"{made}/site",
            f"{name}=={number}",
        ]
        _run(command, f"pip could not fetch {name} {number}", made)
        publish(Path(made, "site"), place)
    return place


def publish(download: Path, place: Path) -> None:
    """Move a complete directory into the cache, unless another process has cached the same download meanwhile."""
    try:
        download.rename(place)
    except OSError:
        if not place.is_dir():
            raise


def _run(command: list[str], failure: str, directory: str) -> None:
    print(" ".join(command[:4]), "...", file=sys.stderr)
    try:
        done = subprocess.run(
            command,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=FETCH_S,
        )
    except subprocess.TimeoutExpired:
        raise Missing(f"{failure} within {FETCH_S} s") from None
    if done.returncode:
        said = [line for line in (done.stdout + done.stderr).splitlines() if "ERROR" in line.upper()]
        print(*(line[:300] for line in said[:1]), file=sys.stderr)
        raise Missing(failure)
