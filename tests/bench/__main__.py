"""`python -m tests.bench [NAME...]`: runs benchmarks, and prints and saves each result when it has it."""

import argparse
import cProfile
import json
import pstats
import subprocess
import sys
import time
import traceback
from datetime import UTC, datetime
from pathlib import Path

import jjq
from tests.bench import HEADLINE, Benchmark
from tests.bench.registry import benchmarks
from tests.bench.results import RESULTS, Results, measured_commit
from tests.bench.run import CACHE, Run, machine
from tests.bench.table import markdown, plain
from tests.compat.harness import RELEASES, release_named

ROOT = Path(__file__).resolve().parents[2]
MEMORY_DISKS = ("tmpfs", "ramfs")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="benchmarks, or prefixes of names; by default the headline ones"
    )
    parser.add_argument("--all", action="store_true", help="run every benchmark, which takes about three hours")
    parser.add_argument("--resume", action="store_true", help="skip those with a result for this commit and machine")
    parser.add_argument(
        "--results", type=Path, default=RESULTS, metavar="FILE", help="save results in FILE, and leave the docs alone"
    )
    parser.add_argument(
        "--release", choices=list(map(str, RELEASES)), help="measure a release, and save the result as NAME@RELEASE"
    )
    parser.add_argument("--list", action="store_true", help="list the benchmark names and exit")
    parser.add_argument("--quick", action="store_true", help="smoke test with tiny inputs; timings are not meaningful")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiply the sizes of the Delta Lake, table and ageing benchmarks"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results of every round to FILE")
    parser.add_argument("--markdown", action="store_true", help="print the table as Markdown")
    parser.add_argument("--profile", action="store_true", help="profile jjq's side (calling thread only)")
    parser.add_argument(
        "--dir", type=Path, default=ROOT / "out" / "bench", help="working directory on the disk to measure"
    )
    parser.add_argument(
        "--cache", type=Path, default=CACHE, help="cache directory for downloads (default: %(default)s)"
    )
    options = parser.parse_args(arguments)

    if options.release and Path(jjq.__file__).is_relative_to(ROOT / "broker"):
        command = [sys.executable, "-m", "tests.bench", *(sys.argv[1:] if arguments is None else arguments)]
        return subprocess.run(command, cwd=ROOT, env=release_named(options.release).environment()).returncode

    known = benchmarks(is_release=bool(options.release))
    whole = [given for given in options.names or HEADLINE if given in known]
    prefixes = tuple(given for given in options.names if given not in known)
    chosen = {n: b for n, b in known.items() if options.all or n in whole or n.startswith(prefixes)}
    missing = [given for given in options.names if not any(name.startswith(given) for name in known)]
    if missing:
        parser.error(f"unknown benchmark {missing[0]!r}; choose from {', '.join(known)}")
    if options.list:
        print("\n".join(known))
        return 0

    options.dir.mkdir(parents=True, exist_ok=True)
    facts = machine(options.dir)
    if not options.quick and facts["system"].endswith(MEMORY_DISKS):
        parser.error(f"{options.dir} is in memory, where fsync does nothing; choose a directory on a disk with --dir")
    print("; ".join(f"{key} {value}" for key, value in facts.items()), file=sys.stderr)
    return measure(chosen, options, facts)


def measure(chosen: dict[str, Benchmark], options: argparse.Namespace, facts: dict[str, str]) -> int:
    """Run the benchmarks, also those after one that fails, and return the exit code."""
    commit, rounds, failed = measured_commit(), [], []
    if options.release:
        commit = release_named(options.release).commit
        chosen = {f"{name}@{options.release}": benchmark for name, benchmark in chosen.items()}
    for name, benchmark in chosen.items():
        if options.resume and Results(options.results).has(name, commit, facts):
            continue
        profiler = cProfile.Profile() if options.profile else None
        started = time.perf_counter()
        try:
            rows = benchmark(
                Run(options.dir, quick=options.quick, profiler=profiler, cache=options.cache, scale=options.scale)
            )
        except Exception:
            traceback.print_exc()
            failed.append(name)
            continue
        print(f"{name}: {time.perf_counter() - started:.0f} s", file=sys.stderr)
        print(markdown(rows) if options.markdown else plain(rows), end="\n\n", flush=True)
        if profiler is not None:
            pstats.Stats(profiler).sort_stats("tottime").print_stats(30)
        elif not options.quick and options.scale == 1:
            results = Results(options.results)
            results.save(name, rows, commit, facts)
            if options.results == RESULTS:
                results.publish()
        if options.json:
            rounds += [row.as_json() for row in rows]
            body = {"at": datetime.now(UTC).isoformat(timespec="seconds"), "machine": facts, "rows": rounds}
            options.json.write_text(json.dumps(body, indent=1), encoding="utf-8")
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
