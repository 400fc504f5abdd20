"""Each tier selects the tests that its markers promise."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
FAILED = pytest.ExitCode.TESTS_FAILED
SUITE = """
import pytest
from tests.support.tiers import by_soak, sample

def test_plain(): ...
@pytest.mark.slow
def test_slow(): ...
@pytest.mark.spark
def test_spark(): ...
@pytest.mark.spark
@pytest.mark.core
def test_tour(): ...
@pytest.mark.exhaustive
def test_exhaustive(): ...
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(by_soak(default=1, long=3)))
def test_soak(seed): ...

@pytest.mark.sampled(4, fast=1)
@pytest.mark.parametrize("digit", "1234")
@pytest.mark.parametrize("letter", "abcd")
def test_grid(letter, digit): ...

@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("backend", ["local", pytest.param("remote", marks=pytest.mark.slow)])
@pytest.mark.parametrize("digit", ["1", "2", pytest.param("3", marks=pytest.mark.exhaustive)])
def test_backends(digit, backend): ...

@pytest.mark.parametrize("n", sample(range(100), 5))
def test_range(n): ...
"""
FAST = {"plain": 1, "grid": 1, "backends": 1, "range": 5}
EXTENDED = FAST | {"slow": 1, "spark": 1, "tour": 1, "grid": 4, "backends": 3}
SEED_SUITE = """
from hypothesis import given, settings, strategies

def test_it(pytestconfig):
    drawn = []
    settings(max_examples=5, derandomize=False)(given(strategies.integers())(lambda n: drawn.append(n)))()
    assert False, f"seed {pytestconfig.option.sample_seed} drew {drawn}"
"""


def run(directory: Path, *arguments: str, expected: int = pytest.ExitCode.OK) -> str:
    (directory / "test_suite.py").write_text(SUITE)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", *arguments]
    result = subprocess.run(command, cwd=directory, env=environment, text=True, stdout=subprocess.PIPE, check=False)
    assert result.returncode == expected, result.stdout
    return result.stdout


def collect(directory: Path, *arguments: str) -> dict[str, list[str]]:
    """Return the IDs of the selected cases of each test."""
    selected: dict[str, list[str]] = {}
    for line in run(directory, "--collect-only", "-q", *arguments).splitlines():
        if "::test_" in line:
            name, _, case = line.partition("::test_")[2].partition("[")
            selected.setdefault(name, []).append(case.rstrip("]"))
    return selected


@pytest.mark.parametrize(
    ("arguments", "counts"),
    [
        (["--fast"], FAST),
        (["--core"], FAST | {"tour": 1}),
        ([], EXTENDED),
        (["--all"], EXTENDED | {"exhaustive": 1, "soak": 1, "grid": 16, "backends": 6, "range": 100}),
        (["-m", "exhaustive"], {"exhaustive": 1, "grid": 12, "backends": 3}),
        (["-m", "soak", "--long-soak"], {"soak": 3}),
        (["test_suite.py::test_exhaustive", "test_suite.py::test_grid"], {"exhaustive": 1, "grid": 16}),
    ],
)
def test_selection(tmp_path: Path, arguments: list[str], counts: dict[str, int]) -> None:
    assert {name: len(cases) for name, cases in collect(tmp_path, *arguments).items()} == counts


def test_the_steps_of_ci_run_each_case_of_the_extended_tier_once(tmp_path: Path) -> None:
    def list_cases(*arguments: str) -> list[tuple[str, str]]:
        return [(name, case) for name, cases in collect(tmp_path, *arguments).items() for case in cases]

    first_step, second_step = re.findall(r'/run" test(.*)', (ROOT / ".ci/run").read_text())
    assert first_step == ""  # which selects --core
    assert sorted(list_cases("--core") + list_cases(*shlex.split(second_step))) == sorted(list_cases("--extended"))


def test_sample_has_every_value_of_a_named_parameter(tmp_path: Path) -> None:
    (tmp_path / "test_each.py").write_text(SUITE.replace("4, fast=1", "2, each='digit'").replace("grid", "each"))
    assert sorted(case[-1] for case in collect(tmp_path)["each"]) == list("1234")


def test_samples_cover_each_value_and_ignore_the_seed_and_other_filters(tmp_path: Path) -> None:
    selected = collect(tmp_path)
    assert set("".join(selected["grid"])) == set("abcd-1234")
    assert (selected["range"][0], selected["range"][-1]) == ("0", "99")
    assert collect(tmp_path, "--sample-seed=1") == selected
    assert collect(tmp_path, "-k", "grid and 4")["grid"] == [case for case in selected["grid"] if "4" in case]


def test_sample_ignores_the_order_of_the_parameters(tmp_path: Path) -> None:
    """The order changes when a path on the command line makes pytest load a `conftest.py` earlier."""
    lines = SUITE.splitlines()
    at = lines.index('@pytest.mark.parametrize("digit", "1234")')
    lines[at : at + 2] = lines[at + 1], lines[at]
    (tmp_path / "test_swapped.py").write_text("\n".join(lines))
    swapped = collect(tmp_path, "test_swapped.py")["grid"]
    assert {case[::-1] for case in swapped} == set(collect(tmp_path, "test_suite.py")["grid"])


def test_only_the_last_tier_has_a_new_seed_which_repeats_its_run(tmp_path: Path) -> None:
    def draw(*arguments: str) -> tuple[str, str]:
        output = run(tmp_path, "-p_hypothesis_pytestplugin", "test_seed.py", *arguments, expected=FAILED)
        seed, examples = re.search(r"seed (\d+) drew (.*)", output).groups()
        assert f"--sample-seed={seed}\n" in output
        return seed, examples

    (tmp_path / "test_seed.py").write_text(SEED_SUITE)
    assert draw()[0] == "0"
    seed, examples = draw("--all", "-pxdist.plugin", "-n1")
    assert seed != "0"
    assert draw("--all", f"--sample-seed={seed}") == (seed, examples)


def test_repeating_a_failed_test_that_was_renamed_runs_nothing(tmp_path: Path) -> None:
    (tmp_path / "test_failing.py").write_text("def test_it(): assert False")
    run(tmp_path, expected=FAILED)
    (tmp_path / "test_failing.py").write_text("def test_renamed(): ...")
    run(tmp_path, "--lf", expected=pytest.ExitCode.NO_TESTS_COLLECTED)


def test_a_part_selects_only_its_files(tmp_path: Path) -> None:
    (tmp_path / "tests/spark").mkdir(parents=True)
    for name in ("demo", "catalog", "sink"):
        (tmp_path / f"tests/spark/test_{name}.py").write_text(f"def test_{name}(): ...")
    assert set(collect(tmp_path, "--all", "--part=jobs", "--part=spark")) == {"demo", "sink"}
