"""Smoke tests that run each benchmark at its smallest size and ignore the timings."""

import importlib
import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.bench import HEADLINE, MODULES, Benchmark, headlines, kafka, services
from tests.bench import __main__ as command
from tests.bench.__main__ import main
from tests.bench.kafka import MEASURED, environment
from tests.bench.kafka.artifacts import Artifacts, Missing, jars
from tests.bench.layouts import LAYOUTS, comparisons, cost_ratio
from tests.bench.results import PAGE, TABLE, Results
from tests.bench.run import Run, machine
from tests.bench.services.delivery import saturation_rate
from tests.bench.table import Row, at_least, at_most_more, plain
from tests.compat.harness import LATEST, run_python

# Spark benchmarks take at least Spark's startup time, and Kafka comparisons download Kafka.
BENCHMARKS: dict[str, Benchmark] = {}
for module in MODULES:
    if not module.startswith(("spark", "kafka", "delta", "release", "services")):
        BENCHMARKS |= importlib.import_module(f"tests.bench.{module}").BENCHMARKS


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", BENCHMARKS)
def test_runs_and_leaves_nothing_behind(name: str, tmp_path: Path) -> None:
    rows = BENCHMARKS[name](Run(tmp_path, quick=True))
    assert rows
    for row in rows:
        assert row.skipped or (len(row.ours) == len(row.peers) > 0 and min(row.ours) > 0 and min(row.peers) > 0)
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", services.SIDES)
def test_every_side_of_services_delivers_its_records(name: str, tmp_path: Path) -> None:
    loads = services.Load(0), services.Load(50)
    idle, busy = services.measure(Run(tmp_path, quick=True), services.SIDES[name], loads, 1)
    assert idle.keys() == {"cores"}
    assert 0 < busy["median_s"] <= busy["p99_s"]


@pytest.mark.exhaustive
def test_steady_workload_runs_on_both_sides(tmp_path: Path) -> None:
    rows = command.benchmarks()["steady-disk"](Run(tmp_path, quick=True))
    assert rows
    assert all(row.compared[0] > 0 for row in rows)


@pytest.mark.exhaustive
def test_the_command_prints_a_row_and_writes_every_figure(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["push-always", "--quick", "--dir", str(tmp_path), "--json", str(tmp_path / "figures.json")]) == 0
    assert "write + fdatasync of the same bytes" in capsys.readouterr().out
    row = json.loads((tmp_path / "figures.json").read_text())["rows"][0]
    assert row["what"] == "push of 100 B, sync=always, one thread"
    assert len(row["ours"]) == len(row["peers"]) == 1


def test_an_interrupted_run_keeps_its_results_and_resumes(tmp_path, monkeypatch):
    ran, errors = [], {"b": ValueError(), "c": KeyboardInterrupt()}

    def benchmark(name):
        ran.append(name)
        if name in errors:
            raise errors.pop(name)
        return [Row(name, "peer", "/s", [len(ran)], [2])]

    monkeypatch.setattr(
        command, "benchmarks", lambda is_release: {each: lambda _, name=each: benchmark(name) for each in "abc"}
    )
    monkeypatch.setattr(command, "MEMORY_DISKS", ())
    monkeypatch.setattr(command, "measured_commit", lambda: "first")
    path = tmp_path / "results.json"
    arguments = ["--all", "--resume", "--dir", str(tmp_path), "--results", str(path)]
    with pytest.raises(KeyboardInterrupt):
        main(arguments)
    assert (main(arguments), "".join(ran)) == (0, "abcbc")
    monkeypatch.setattr(command, "measured_commit", lambda: "second")
    assert (main([*arguments, "--quick"]), "".join(ran)) == (0, "abcbcabc")
    saved = [(each["commit"], each["rows"][0][4]) for each in Results(path).entries.values()]
    assert saved == [("first", "0.50"), ("first", "2.00"), ("first", "2.50")]


@pytest.mark.exhaustive
def test_a_release_is_measured_under_its_own_name(tmp_path, capfd):
    assert main(["push-always", "--release", "0.3.0", "--quick", "--dir", str(tmp_path)]) == 0
    assert "push-always@0.3.0:" in capfd.readouterr().err


@pytest.mark.exhaustive
def test_a_release_and_the_checkout_import_the_same_benchmarks(tmp_path):
    program = (
        "import sys; from tests.bench.__main__ import main; main(sys.argv[1:]);"
        "print(*sorted(name for name in sys.modules if name.startswith('tests.')))"
    )

    def imported_modules(*options, environment=None):
        arguments = [sys.executable, "-c", program, "push-always", "--quick", "--dir", tmp_path, *options]
        output = subprocess.check_output(arguments, cwd=command.ROOT, env=environment, text=True)
        return output.splitlines()[-1].split()

    modules = imported_modules()
    assert "tests.bench.push" in modules
    assert modules == imported_modules("--release", str(LATEST), environment=LATEST.environment())


@pytest.mark.slow
def test_the_published_tables_match_the_saved_results():
    for path, text in Results().documents().items():
        assert path.read_text(encoding="utf-8") == text, "run: python -m tests.bench.results"
    page = PAGE.read_text(encoding="utf-8")
    published = {name.partition("@")[0] for _, names, _ in TABLE.findall(page) for name in names.split()}
    assert set(HEADLINE) == published <= command.benchmarks().keys()


@pytest.mark.slow
def test_a_saved_result_is_printed_by_name():
    assert "Source: `delta-history`" in run_python("-m", "tests.bench.results", "delta-history")


def test_saturation_ends_before_the_first_rate_whose_typical_run_is_twice_as_slow():
    def runs(*medians):
        return [{"median_s": median} for median in medians]

    assert saturation_rate(runs(5, 50, 5), iter(runs(6, 99, 6, 9, 9, 10, 11, 5, 11, 5, 5, 5))) == 200
    assert saturation_rate(runs(5), iter(runs(11, 11, 11))) == 100


def test_a_table_that_catches_up_only_after_the_load_does_not_sustain_it():
    from tests.bench.kafka.ingest_path import keeps_up

    assert keeps_up([15 - tick / 10 % 10 for tick in range(600)])
    assert not keeps_up([min(tick / 10, 30) for tick in range(600)])


def test_each_quantity_has_a_column():
    assert comparisons([["read", "2/s", "peer", "4/s", "0.50 (0.40–0.60)"]]) == [
        ["Workload", "jjq", "peer", "Ratio", "Range"],
        ["read", "2/s", "4/s", "2.00", "1.67–2.50"],
    ]
    rows = [["a, idle: median", "1 s", "peer", "2 s", "0.50"], ["a, idle: p99", "3 s", "peer", "4 s", "0.75"]]
    assert LAYOUTS["services"](rows)[1:] == [["peer", "idle", "2 s", "4 s"], ["a", "idle", "1 s", "3 s"]]


@pytest.mark.parametrize(
    ("what", "result", "shown"),
    [
        ("read", "4 s", "4.00"),
        ("read", "4k/s", "0.25"),
        ("sealing, per CPU second", "4 MB", "0.25"),
        ("statements while idle", "4/s", "4.00"),
    ],
)
def test_a_ratio_below_one_always_favours_jjq(what, result, shown):
    assert comparisons([[what, result, "peer", "1", "4.00"]])[1][-1] == shown


def test_the_chart_draws_rates_and_times_as_ratios_of_time():
    entries = {
        "kafka-source": {"rows": [["Spark batch read, 100 B", "4k/s", "peer", "1k/s", "4.00 (3.00–5.00)"]]},
        "delta-update": {"rows": [["UPDATE", "2 s", "peer", "1 s", "2.00"]]},
    }
    ratios = headlines.time_ratios(entries)
    assert [ratio for group in ratios.values() for ratio in group.values()] == [0.25, 2]
    bars = ET.fromstring(headlines.chart(ratios)).findall("{*}rect[@x]")
    (left, quarter), (one, double) = ((float(bar.get("x")), float(bar.get("width"))) for bar in bars)
    assert (left + quarter, quarter) == pytest.approx((one, 2 * double), abs=0.2)


def test_every_headline_names_a_row_of_its_benchmark():
    found = {group: list(ratios) for group, ratios in headlines.time_ratios(Results().entries).items()}
    assert found == {group: [line.label for line in lines] for group, lines in headlines.HEADLINES.items()}


def test_results_record_the_options_that_python_was_built_with(tmp_path, monkeypatch):
    monkeypatch.setitem(sysconfig.get_config_vars(), "CONFIG_ARGS", "'--prefix=/shared' '--enable-optimizations'")
    build = machine(tmp_path)["python_build"]
    assert build.endswith(" --enable-optimizations")
    assert "prefix" not in build


def test_an_unknown_name_is_refused_with_the_known_ones(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["pusch"])
    assert "push-always" in capsys.readouterr().err


def test_a_row_is_judged_by_the_median_of_the_rounds_ratios() -> None:
    row = Row("a", "b", "/s", ours=[10, 10, 90], peers=[10, 20, 10], target=at_least(1))
    assert row.ok
    assert "1.00 (0.50–9.00)" in plain([row])
    memory = Row("a", "b", "B", ours=[300e6], peers=[250e6], target=at_most_more(40e6))
    assert memory.ok is False
    assert "+50 MB" in plain([memory])
    assert Row("a", "b", "/s", skipped="why").ok is None


def test_missing_kafka_dependency_is_the_skip_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in MEASURED:
        (row,) = kafka.BENCHMARKS[name](Run(tmp_path / "run", quick=True, cache=tmp_path / "cache"))
        assert "Maven (mvn)" in row.skipped
    assert not list(tmp_path.iterdir())


def test_downloads_are_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    there = tmp_path / "kafka_2.13-1.0"
    there.mkdir()
    assert jars(tmp_path, "org.apache.kafka", "kafka_2.13", "1.0") == there
    with pytest.raises(Missing):
        jars(tmp_path, "org.apache.kafka", "kafka_2.13", "2.0")


def test_both_sides_use_the_spark_version_of_the_connector(tmp_path: Path) -> None:
    connector = tmp_path / "connector"
    connector.mkdir()
    (connector / "a.jar").touch()
    other = environment(Artifacts(tmp_path, connector, "1.0", tmp_path / "pyspark-1.0"))
    assert other["PYTHONPATH"].split(os.pathsep)[0] == str(tmp_path / "pyspark-1.0")
    assert str(connector / "a.jar") in other["PYSPARK_SUBMIT_ARGS"]
    same = environment(Artifacts(tmp_path, connector, "1.0", None))
    assert "pyspark" not in same["PYTHONPATH"]


def test_small_sizes_are_shown_in_bytes():
    cells = Row("row size", "plain", "B", [27.7], [86e6]).cells()
    assert (cells[1], cells[3]) == ("28 B", "86 MB")


def test_ratio_of_two_single_rates_comes_from_the_rates():
    assert cost_ratio(["saturation rate", "200/s", "Kafka", "2.4k/s", "0.08"]) == ("12.00", "")
