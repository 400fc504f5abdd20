"""The current code compared with release 0.1.0, its start with DuckDB's, and its readers with and without zstd.

Each side runs in its own process.
"""

import functools
import json
import os
import resource

from tests.bench import compressed_readers
from tests.bench.run import Run
from tests.bench.table import Row, at_most
from tests.compat.harness import V0_1, run_python


def compare(run: Run) -> list[Row]:
    with run.place() as source:
        released = {"PYTHONPATH": V0_1.export(source)["PYTHONPATH"]}
        run_python("-m", "compileall", "-q", source)
        ours, theirs = {}, {}
        for _ in range(run.amount(7, 1)):
            for figures, variables in ((ours, {}), (theirs, released)):
                with run.place() as store:
                    arguments = ("tests.bench.release_workload", store, run.amount(20_000, 100))
                    output = run_python("-m", *arguments, env=os.environ | variables)
                for what, times in json.loads(output.splitlines()[-1]).items():
                    figures.setdefault(what, []).extend(times)
    return [Row(what, "release 0.1.0", "s", ours[what], theirs[what], at_most(1.15)) for what in ours]


def process_cpu_s(*arguments: object) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run_python(*arguments)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def imports(run: Run) -> list[Row]:
    """The CPU time of whole processes that do next to nothing."""
    peer = "start Python and query DuckDB"
    with run.place() as store:
        run_python("-m", "jjq", "topic", "create", "t", "--store", store)
        programs = {
            "CPU time of import jjq": ("-c", "import jjq"),
            "CPU time of jjq --help": ("-m", "jjq", "--help"),
            "CPU time of jjq topic list": ("-m", "jjq", "topic", "list", "--store", store),
            peer: ("-c", "import duckdb; duckdb.sql('SELECT 1').fetchall()"),
        }
        sides = {what: functools.partial(process_cpu_s, *arguments) for what, arguments in programs.items()}
        seconds = run.interleave(sides, rounds=15)
    return [Row(what, peer, "s", seconds[what], seconds[peer], at_most(1.5)) for what in programs if what != peer]


BENCHMARKS = {
    "import": imports,
    "release-library": lambda run: compare(run) + compressed_readers.compare(run),
}
