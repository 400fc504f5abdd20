"""Formats the Java adapter with google-java-format: `python -m tests.support.java_format`."""

import subprocess
from pathlib import Path

from tests.support.programs import cached

JAVA = Path(__file__).resolve().parents[2] / "connector/pyspark_jjq/adapter/java"


def formatter_command() -> list[str | Path]:
    return ["java", "-XX:TieredStopAtLevel=1", "-jar", cached("google-java-format.jar")]


if __name__ == "__main__":
    subprocess.run([*formatter_command(), "--replace", *JAVA.rglob("*.java")], check=True)
