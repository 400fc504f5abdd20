"""The saved benchmark results, and the manual's tables and chart that are generated from them.

`python -m tests.bench.results` updates the manual. With names of benchmarks, it prints their tables instead.
"""

import itertools
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import jjq
from tests.bench import headlines
from tests.bench.layouts import LAYOUTS, Lines, comparisons
from tests.bench.table import Row

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
PAGE = ROOT / "docs" / "benchmarks.md"
PAGES = (PAGE, ROOT / "README.md")
CHART = ROOT / "docs" / "headline-ratios.svg"
# A comment that names benchmarks, and the table and source line after it.
# `matching "PATTERN"` selects rows by "workload; baseline".
TABLE = re.compile(
    r'^(<!-- results: (.+?)(?: matching "(.+)")? -->\n)(?:\n(?:\|.*\n)+)?(?:\nSource: .*\n)?', re.MULTILINE
)
HEADLINE_TABLE = re.compile(r"^(<!-- headlines -->\n)(?:\n(?:\|.*\n)+)?", re.MULTILINE)
MODIFIED = "+modified"


def _markdown(lines: Lines) -> str:
    header, *body = (f"| {' | '.join(line)} |\n" for line in lines)
    return "".join(["\n", header, "|---" * len(lines[0]), "|\n", *body])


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
        summary = _markdown(headlines.table(headlines.time_ratios(self.entries)))
        page = HEADLINE_TABLE.sub(lambda found: found[1] + summary, page)
        return TABLE.sub(lambda found: found[1] + self.table(found[2].split(), found[3] or ""), page)

    def table(self, names: list[str], matching: str = "") -> str:
        rows, sources = [], []
        for name in filter(self.entries.__contains__, names):
            entry = self.entries[name]
            cores = entry["machine"]["cores"]
            processor = next(iter(re.findall("EPYC|Xeon", cores)), cores)
            sources.append((f"{entry['version']}, {processor}", f"`{name.partition('@')[0]}`"))
            rows += [row for row in entry["rows"] if re.search(matching, f"{row[0]}; {row[2]}")]
        if not rows:
            return ""
        lines = LAYOUTS.get(" ".join(names), comparisons)(rows)
        runs = itertools.groupby(sources, lambda source: source[0])
        source = "; ".join(f"{', '.join(name for _, name in group)} ({run})" for run, group in runs)
        return f"{_markdown(lines)}\nSource: {source}.\n"

    def documents(self) -> dict[Path, str]:
        """The current text of each file that shows results."""
        pages = {page: self.render(page.read_text(encoding="utf-8")) for page in PAGES}
        return pages | {CHART: headlines.chart(headlines.time_ratios(self.entries))}

    def publish(self) -> None:
        for path, text in self.documents().items():
            path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    results = Results()
    for name in sys.argv[1:]:
        print(results.table([name]) or sys.exit(f"{name!r} has no result; choose from {', '.join(results.entries)}"))
    if not sys.argv[1:]:
        results.publish()
