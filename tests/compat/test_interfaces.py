"""Scripts, HTTP clients, Flight clients and Spark jobs written against the last release keep working."""

import json
import os
import shutil
import tomllib
from pathlib import Path

import pytest

import jjq
from tests.compat.harness import ROOT, run_python
from tests.compat.probes import cli, flight, http, streams
from tests.compat.recordings import assert_compatible, load


def test_console_script() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["scripts"]["jjq"] == "jjq_command:main"
    program = "import sys, jjq_command; sys.exit(jjq_command.main())"
    assert run_python("-c", program, "--version") == f"jjq {jjq.__version__}\n"


@pytest.mark.parametrize("command", load("cli_flags"))
def test_cli_command_has_its_flags(command: str) -> None:
    assert set(load("cli_flags")[command]) - set(cli.flags_in_help(command)) == set()


@pytest.mark.slow
def test_cli_exit_codes_and_output(tmp_path: Path) -> None:
    assert_compatible("cli", cli.observe(tmp_path))


@pytest.mark.exhaustive
def test_cli_check_and_bench_output(tmp_path: Path) -> None:
    assert_compatible("cli_load_tests", cli.load_tests(tmp_path))


@pytest.mark.slow
def test_http_routes_and_parameters(tmp_path: Path) -> None:
    assert_compatible("http_routes", http.routes(tmp_path))


@pytest.mark.slow
def test_http_responses_and_metrics(tmp_path: Path) -> None:
    assert_compatible("http", http.observe(tmp_path))


@pytest.mark.slow
def test_events_of_streams(tmp_path: Path) -> None:
    assert_compatible("streams", streams.observe(tmp_path))


def test_flight_actions_and_arguments(tmp_path: Path) -> None:
    assert_compatible("flight_actions", flight.actions(tmp_path))


@pytest.mark.slow
def test_plain_flight_client(tmp_path: Path) -> None:
    assert_compatible("flight", flight.observe(tmp_path))


@pytest.mark.slow
def test_spark_options(tmp_path: Path) -> None:
    if shutil.which("openssl") is None:
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop("the TLS options need openssl; run `apt-get install openssl`")
    found = json.loads(run_python("-m", "tests.compat.probes.connector", tmp_path))
    assert_compatible("spark_options", found)
