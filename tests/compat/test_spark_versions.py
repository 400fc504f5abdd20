"""The connector works on the first release of each older Spark 4. The first run needs a package index."""

import pytest

from tests.support.adapter import ADAPTER_VARIABLE, LONG_FILES
from tests.support.installs import ROOT, python, python_on_spark
from tests.support.tiers import part_of

pytestmark = [pytest.mark.exhaustive, pytest.mark.spark, pytest.mark.timeout(1800)]

# Databricks, EMR and Glue keep this version for years, so it gets every test of these parts that starts Spark, except
# the soak tests. The others in tests/connector call the interfaces of Spark 4.2 themselves.
LONG_TERM = "4.1.0"
LONG_TERM_FILES = [
    name
    for name in sorted(f"spark/{path.name}" for path in (ROOT / "tests" / "spark").glob("test_*.py"))
    if part_of(name) in ("spark", "catalog", "jobs")
]


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", [*LONG_TERM_FILES, "jobs"])
def test_the_spark_catalog_and_jobs_parts_on_the_long_term_spark(name: str) -> None:
    output = python("-m", "tests.compat.on_spark", LONG_TERM, "-q", "--all", "-m", "not soak", f"tests/{name}")
    assert f"Spark {LONG_TERM}" in output


@pytest.mark.parametrize("version", ["4.0.0", "4.1.0", "4.2.0"])
@pytest.mark.parametrize("adapter", ["true", "false"])
def test_types_filters_and_streams(version: str, adapter: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ADAPTER_VARIABLE, adapter)
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", "-p", "tests.compat.spark_plugin"]
    output = python_on_spark(version, "-m", "pytest", *options, "tests/spark/test_every_version.py")
    assert f"Spark {version}" in output
    assert " passed" in output


@pytest.mark.parametrize("version", ["4.0.0", "4.2.0"])
def test_catalog(version: str) -> None:
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", "-p", "tests.compat.spark_plugin"]
    options += ["--task-slots=2"]  # some tests run a statement while another's task waits
    files = [
        "tests/spark/test_catalog.py",
        "tests/spark/test_catalog_changes.py",
        "tests/spark/test_catalog_columnar.py",
        "tests/spark/test_catalog_edits.py",
        "tests/spark/test_catalog_pruning.py",
        "tests/spark/test_catalog_streams.py",
        "tests/spark/test_catalog_views.py",
        "tests/spark/test_catalog_writes.py",
        "tests/spark/test_catalog_versions.py",
        "tests/spark/test_internals.py",
        "tests/spark/test_catalog_table_class.py",
    ]
    output = python_on_spark(version, "-m", "pytest", *options, *files)
    assert f"Spark {version}" in output
    assert " passed" in output


@pytest.mark.parametrize("version", ["4.0.0", "4.2.0"])
def test_tasks_run_in_the_shipped_environment(version: str) -> None:
    options = ["-q", "--all", "--tb=short", "-Wignore", "--noconftest"]
    assert "2 passed" in python_on_spark(version, "-m", "pytest", *options, "tests/spark/test_archives.py")


@pytest.mark.parametrize("version", ["4.0.0", "4.2.0"])
def test_the_driver_compiles_the_adapter(version: str) -> None:
    options = ["-q", "--all", "--tb=short", "-Wignore", "--noconftest"]
    assert "1 passed" in python_on_spark(version, "-m", "pytest", *options, "tests/spark/test_first_job.py")


@pytest.mark.parametrize("version", ["4.0.0", "4.2.0"])
def test_lookup(version: str) -> None:
    files = ["tests/spark/test_lookup.py", "tests/spark/test_lookup_programs.py"]
    output = python("-m", "tests.compat.on_spark", version, "-q", "--all", *files)
    assert f"Spark {version}" in output
    assert " passed" in output


@pytest.mark.parametrize("version", ["4.0.0", "4.2.0"])
def test_merge_by_keys(version: str) -> None:
    files = [
        f"tests/spark/test_{name}.py" for name in ("catalog_merges", "catalog_merge_sources", "connect", "executors")
    ]
    output = python("-m", "tests.compat.on_spark", version, "-q", "--all", *files)
    assert f"Spark {version}" in output
    assert " passed" in output


def test_what_the_adapter_adds_to_the_format_on_the_oldest_spark() -> None:
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", "-p", "tests.compat.spark_plugin"]
    files = [f"tests/spark/test_format_{name}.py" for name in ("adapter", "programs")]
    output = python_on_spark("4.0.0", "-m", "pytest", *options, *files)
    assert "Spark 4.0.0" in output
    assert " passed" in output


@pytest.mark.parametrize("adapter", ["true", "false"])
def test_progress_and_keyed_reads_on_the_oldest_spark(adapter: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ADAPTER_VARIABLE, adapter)
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", "-p", "tests.compat.spark_plugin"]
    files = [f"tests/spark/test_{name}.py" for name in ("async_progress", "keyed_reads")]
    output = python_on_spark("4.0.0", "-m", "pytest", *options, *files)
    assert "Spark 4.0.0" in output
    assert " passed" in output


@pytest.mark.parametrize("name", LONG_FILES)
@pytest.mark.parametrize("adapter", ["true", "false"])
def test_the_format_on_the_oldest_spark(adapter: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ADAPTER_VARIABLE, adapter)
    plugins = [
        "tests.compat.spark_plugin",
        "tests.support.cli",
        "tests.support.service_fixtures",
        "tests.support.shared",
    ]
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", *(f"-p{each}" for each in plugins)]
    options += ["--like-shared-session"]
    output = python_on_spark("4.0.0", "-m", "pytest", *options, f"tests/spark/test_{name}.py")
    assert "Spark 4.0.0" in output
    assert " passed" in output


def test_real_time_mode_on_its_oldest_spark() -> None:
    options = ["-qs", "--tb=short", "-Wignore", "--noconftest", "-p", "tests.compat.spark_plugin"]
    options += ["-k", "alternates"]
    output = python_on_spark("4.2.0", "-m", "pytest", *options, "tests/spark/test_catalog_real_time.py")
    assert "Spark 4.2.0" in output
    assert " passed" in output


def test_random_statements_on_the_oldest_spark() -> None:
    plugins = ["tests.compat.spark_plugin", "tests.support.service_fixtures", "tests.support.shared"]
    options = ["-qs", "--all", "--tb=short", "-Wignore", "--noconftest", *(f"-p{each}" for each in plugins)]
    output = python_on_spark("4.0.0", "-m", "pytest", *options, "tests/spark/test_catalog_model.py")
    assert "Spark 4.0.0" in output
    assert " passed" in output
