"""Runs one tier of the tests for `./run test`, on all cores: `python -m tests [--[no-]coverage] [PYTEST ARGUMENTS]`."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
COVERAGE = ROOT / "build" / "coverage"
OTHER_TIERS = ("--fast", "--extended", "--all", "--part", "--lf", "--last-failed", "-m")


def coverage_arguments(command: str, directory: Path) -> list[str]:
    return ["-m", "coverage", command, f"--rcfile={ROOT / 'pyproject.toml'}", f"--data-file={directory / 'coverage'}"]


def report_coverage(measured: Path, output: Path) -> None:
    """Merge the data of all processes, print the modules with unexercised lines, and write an HTML report."""
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    print(flush=True)
    for command, *options in (
        ("combine", "--quiet", str(measured)),
        ("report",),
        ("html", f"--directory={output}/html"),
    ):
        subprocess.run([sys.executable, *coverage_arguments(command, output), *options], cwd=ROOT, check=False)


def main() -> int:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--coverage", action=argparse.BooleanOptionalAction, default="--all" in sys.argv)
    parser.add_argument("--processes", default="auto")
    options, given = parser.parse_known_args()
    tier = [] if any(argument.startswith(OTHER_TIERS) for argument in given) else ["--core"]
    # With `worksteal`, a process runs consecutive tests, which share their fixtures and their Spark session.
    pytest = [
        "-m",
        "pytest",
        f"-n{options.processes}",
        "--dist=worksteal",
        "--lfnf=none",
        "--durations=15",
        *tier,
        *given,
    ]
    if not options.coverage:
        os.execv(sys.executable, [sys.executable, *pytest])
    with tempfile.TemporaryDirectory(prefix="jjq-coverage-") as name:
        code = subprocess.call([sys.executable, *coverage_arguments("run", Path(name)), *pytest])
        report_coverage(Path(name), COVERAGE)
    return code


if __name__ == "__main__":
    sys.exit(main())
