"""The saved benchmark results, and the tables of `docs/benchmarks.md` that are generated from them."""

import itertools
import json
import re
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import jjq
from tests.bench.table import Row

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
PAGE = ROOT / "docs" / "benchmarks.md"
# A comment that names benchmarks, and the table and source line after it.
TABLE = re.compile(r"^(<!-- results: (.+) -->\n)(?:\n(?:\|.*\n)+)?(?:\nSource: .*\n)?", re.MULTILINE)
MODIFIED = "+modified"


class Grid(NamedTuple):
    """A table with one column for each variant of a workload.

    `pattern` finds the `row` and `column` in a workload's name. Without a column, the previous one continues.
    """

    title: str
    pattern: str
    cell: str = "{result} ({ratio})"
    has_baseline: bool = False  # in the last column, so it must be the same for all variants
    baseline_rows: bool = False  # each baseline has a row of its own

    def lines(self, rows: list[list[str]]) -> list[list[str]]:
        cells: dict[str, dict[str, list[str]]] = {}
        baselines, column = {}, ""
        rows = self._with_baselines(rows) if self.baseline_rows else rows
        for what, result, baseline, other, ratio in rows:
            (what, download), (baseline, other_download) = _split_download(what), _split_download(baseline)
            found = re.fullmatch(self.pattern, what.strip("*"))
            column = found["column"] or column
            cell = self.cell.format(result=result, other=other, ratio=ratio) + download
            if query := found.groupdict().get("query"):
                cell += f" (Q{query})"
            cells.setdefault(found["row"], {}).setdefault(column, []).append(cell)
            baselines[found["row"]] = {baseline: [other + other_download]} if self.has_baseline else {}
        cells = {name: row | baselines[name] for name, row in cells.items()}
        columns = list(dict.fromkeys(column for row in cells.values() for column in row))
        body = ([name, *(", ".join(row.get(column, ())) for column in columns)] for name, row in cells.items())
        return [[self.title, *columns], *body]

    def _with_baselines(self, rows: list[list[str]]) -> list[list[str]]:
        results = {}
        for what, result, baseline, other, _ in rows:
            results[baseline + what[re.fullmatch(self.pattern, what).end("row") :]] = other
            results[what] = result
        return [[what, result.removesuffix(" cores"), "", "", ""] for what, result in results.items()]


_BOTH = "{result} against {other}: {ratio}"
GRIDS = {
    "compressed-replays": Grid("Consumer", r".*: (?P<row>.*), 24 partitions, (?P<column>.*)", "{result}"),
    "delta-history": Grid("Query", r"(?P<row>.*?)(, (?P<column>\d+ partitions?))?", has_baseline=True),
    "kafka-latency": Grid("Stream", r"(?P<row>.*), (?P<column>p\d+)", _BOTH),
    "delta-tpch delta-tpch-10 delta-tpch-shared": Grid(
        "Tables", r"(?P<column>[^,(]*)( \((?P<query>\d+)\))?, (?P<row>.*)", _BOTH
    ),
    "shared-compaction": Grid(
        "Two processes against one", r"sealing by two processes (?P<row>.*), (?P<column>.*)", _BOTH
    ),
    "kafka-port-rates": Grid("Client", r"(?P<row>.*), (?P<column>\w+)", "{result}, {ratio}", has_baseline=True),
    "services": Grid(
        "Broker or clients", r"(?P<row>.*), (?P<column>idle|\S+ records/s): .*", "{result}", baseline_rows=True
    ),
    "table-large": Grid("Step", r"(?P<column>.*) of a (?P<row>.*), [\d,]+ keys"),
}


def _split_download(name: str) -> tuple[str, str]:
    found = re.fullmatch(r"(.*) \((.* MB, .*) requests?\)", name)
    return (found[1], f", {found[2]}") if found else (name, "")


def _comparisons(rows: list[list[str]]) -> list[list[str]]:
    """One line for each comparison. A baseline that all of them share becomes a heading."""
    lines = [["Workload", "jjq", "Baseline", "Its result", "Ratio"]]
    for previous, row in itertools.pairwise([[], *rows]):
        lines.append(["", "", *row[2:]] if row[:2] == previous[:2] else row)
    if len({row[2] for row in rows}) != 1:
        return lines
    lines[0][3] = rows[0][2]
    return [line[:2] + line[3:] for line in lines]


def measured_commit() -> str:
    """The last commit that changed the product, so that committing results does not make them look outdated."""

    def git(*arguments: str) -> str:
        command = ["git", *arguments, "--", "broker", "connector"]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()

    commit = git("log", "-1", "--format=%H")[:8]
    return commit + MODIFIED if not commit or git("status", "--porcelain") else commit


class Results:
    """The latest result of each benchmark, with the commit and machine that gave it."""

    def __init__(self, path: Path = RESULTS) -> None:
        self._path = path
        self.entries: dict[str, Any] = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}

    def has(self, name: str, commit: str, machine: dict[str, str]) -> bool:
        entry = self.entries.get(name, {})
        return not commit.endswith(MODIFIED) and (entry.get("commit"), entry.get("machine")) == (commit, machine)

    def save(self, name: str, rows: list[Row], commit: str, machine: dict[str, str]) -> None:
        """Replace a benchmark's result, unless one of its comparisons was skipped."""
        if any(row.skipped for row in rows):
            return
        cells = [row.cells()[:5] for row in rows]
        version = name.partition("@")[2] or jjq.__version__
        self.entries[name] = {"version": version, "commit": commit, "machine": machine, "rows": cells}
        self.write()

    def write(self) -> None:
        lines = (f"{json.dumps(name)}: {json.dumps(entry)}" for name, entry in sorted(self.entries.items()))
        partial = self._path.with_suffix(".partial")
        partial.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
        partial.replace(self._path)

    def render(self, page: str) -> str:
        """Return the page with current tables."""
        return TABLE.sub(lambda found: found[1] + self._table(found[2].split()), page)

    def _table(self, names: list[str]) -> str:
        rows, sources = [], []
        for name in filter(self.entries.__contains__, names):
            entry = self.entries[name]
            cores = entry["machine"]["cores"]
            processor = next(iter(re.findall("EPYC|Xeon", cores)), cores)
            sources.append((f"{entry['version']}, {processor}", f"`{name.partition('@')[0]}`"))
            rows += entry["rows"]
        if not rows:
            return ""
        grid = GRIDS.get(" ".join(names))
        fits = grid and all(re.fullmatch(grid.pattern, row[0]) for row in rows)
        lines = grid.lines(rows) if fits else _comparisons(rows)
        header, *body = (f"| {' | '.join(line)} |\n" for line in lines)
        runs = itertools.groupby(sources, lambda source: source[0])
        source = "; ".join(f"{', '.join(name for _, name in group)} ({run})" for run, group in runs)
        return "".join(["\n", header, "|---" * len(lines[0]), "|\n", *body, f"\nSource: {source}.\n"])

    def publish(self) -> None:
        PAGE.write_text(self.render(PAGE.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    Results().publish()
