"""The saved benchmark results, and the tables of `docs/benchmarks.md` that are generated from them."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import jjq
from tests.bench.table import Row

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
PAGE = ROOT / "docs" / "benchmarks.md"
# A comment that names benchmarks, and the table after it.
TABLE = re.compile(r"^(<!-- results: (.+) -->\n)(?:\n(?:\|.*\n)+)?", re.MULTILINE)
HEADER = ("Workload", "jjq", "Baseline", "Its result", "Ratio", "Benchmark")
MODIFIED = "+modified"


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
        return TABLE.sub(lambda found: f"{found[1]}\n{self._table(found[2].split())}", page)

    def _table(self, names: list[str]) -> str:
        lines = []
        for name in filter(self.entries.__contains__, names):
            entry, previous = self.entries[name], None
            cores = entry["machine"]["cores"]
            processor = next(iter(re.findall("EPYC|Xeon", cores)), cores)
            source = f"`{name.partition('@')[0]}`, {entry['version']}, {processor}"
            for what, result, *rest in entry["rows"]:
                repeated = (what, result) == previous
                lines.append((*(("", "") if repeated else (what, result)), *rest, "" if previous else source))
                previous = what, result
        header, *body = (f"| {' | '.join(line)} |\n" for line in (HEADER, *lines))
        return "".join([header, "|---" * len(HEADER), "|\n", *body])

    def publish(self) -> None:
        PAGE.write_text(self.render(PAGE.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    Results().publish()
