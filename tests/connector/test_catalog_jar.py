"""The catalog's Java adapter passes javac's checks, and is compiled once into a private cache."""

import json
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pyspark
import pytest

import jjq
from pyspark_jjq.adapter import jar
from tests.support.brokers import COMMAND
from tests.support.java_format import JAVA, formatter_command
from tests.support.programs import MissingProgram
from tests.support.service_fixtures import required


def find_javac():
    if (found := shutil.which("javac")) is None:
        raise MissingProgram("javac is not on PATH; run: apt-get install default-jdk-headless")
    return found


@pytest.mark.slow
def test_javac_has_no_warning(tmp_path):
    sources, jars = JAVA.rglob("*.java"), Path(pyspark.__file__).with_name("jars")
    # The manifests of Spark's jars name files that it does not ship, which is all that `path` would report.
    options = ["--release", "17", "-Xlint:all,-path", "-Werror", "-proc:none", "-J-XX:TieredStopAtLevel=1"]
    done = subprocess.run(
        [required(find_javac), *options, "-cp", jars / "*", "-d", tmp_path, *sources], capture_output=True
    )
    assert (done.returncode, done.stderr.decode()) == (0, "")


@pytest.mark.slow
def test_sources_are_formatted():
    done = subprocess.run(
        [*required(formatter_command), "--dry-run", *JAVA.rglob("*.java")], capture_output=True, text=True
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", ""), "run python -m tests.support.java_format"


@pytest.mark.slow
def test_the_command_writes_the_jar_without_the_drivers_agents(tmp_path, monkeypatch):
    for variable in ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS"):
        monkeypatch.setenv(variable, "-javaagent:missing.jar")
    subprocess.run([COMMAND, "spark-jar", "a b.jar"], cwd=tmp_path, check=True)
    assert os.listdir(tmp_path) == ["a b.jar"]
    with zipfile.ZipFile(tmp_path / "a b.jar") as written:
        assert {"jjq/DefaultSource.class", "jjq/spark/Catalog.class"} <= set(written.namelist())  # settings name them
    assert jar.release_of(tmp_path / "a b.jar") == jjq.__version__
    failed = subprocess.run([COMMAND, "spark-jar", "missing/a.jar"], cwd=tmp_path, capture_output=True, text=True)
    assert (failed.returncode, len(failed.stderr.splitlines())) == (1, 1)


def test_the_compiler_does_not_see_an_installed_adapter(tmp_path, monkeypatch):
    (jars := tmp_path / "jars").mkdir()
    for name, entry in {"any-name.jar": "jjq/spark/Catalog.class", "spark.jar": "org/Catalog.class"}.items():
        with zipfile.ZipFile(jars / name, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr(entry, b"")
    monkeypatch.setenv("SPARK_HOME", str(tmp_path))
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 0))
    jar._compile_in_new_jvm([], tmp_path / "classes")
    arguments = [json.loads(line) for line in (tmp_path / "arguments").read_text().splitlines()]
    assert arguments[arguments.index("-classpath") + 1] == str(jars / "spark.jar")


def test_a_jar_is_reused_only_if_it_is_intact_private_and_for_this_spark(tmp_path, monkeypatch):
    written = []

    def write(target, *_):
        written.append(target)
        zipfile.ZipFile(target, "w").close()

    monkeypatch.setattr(jar, "write_jar", write)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    first = jar.cached_jar("4.2.0")
    assert (jar.cached_jar("4.2.0"), written, first.parent.stat().st_mode & 0o777) == (first, [first], 0o700)
    first.write_bytes(b"PK")
    assert (jar.cached_jar("4.2.0"), written) == (first, [first, first])
    assert jar.cached_jar("4.3.0") != first
    first.parent.chmod(0o777)
    second = jar.cached_jar("4.2.0")
    assert (second.parent.parent, jar.cached_jar("4.2.0"), written.count(second)) == (tmp_path, second, 1)
    second.parent.chmod(0o777)
    third = jar.cached_jar("4.2.0")
    assert third not in (first, second)
    assert (jar.cached_jar("4.2.0"), written.count(third)) == (third, 1)


@pytest.mark.exhaustive
def test_a_class_path_may_be_longer_than_a_command_line(tmp_path, monkeypatch):
    folder = tmp_path / ('a "b" \\ #' + "c" * 200)
    (home := folder / ("d" * 250) / ("e" * 250)).mkdir(parents=True)
    (home / "jars").symlink_to(Path(pyspark.__file__).with_name("jars"))
    monkeypatch.setenv("SPARK_HOME", str(home))
    jar.write_jar(folder / "a.jar")
    assert zipfile.is_zipfile(folder / "a.jar")
