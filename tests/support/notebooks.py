"""Run a notebook in a new Jupyter kernel: `python -P notebooks.py SOURCE TARGET`. It needs ipykernel and nbclient."""

import json
import re
import sys
from pathlib import Path
from typing import Any

NOTEBOOKS = sorted((Path(__file__).resolve().parents[2] / "notebooks").glob("*.ipynb"))
CHECKS = """
assert not spark.streams.active
assert not directory.exists()
with tempfile.TemporaryDirectory() as folder, jjq.open(folder) as probe:
    probe.create_topic("numbers", schema={"n": int}).push({"n": 1})
    frame = spark.read.format("jjq").load(folder, topic="numbers").where("n = 1")
    assert "PushedFilters: [n" in frame._jdf.queryExecution().toString(), "the session lacks the adapter"
spark.stop()
"""


def load(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text(encoding="utf-8"))


def execute(source: Path, target: Path) -> None:
    """Run all cells and then `CHECKS`. Save the outputs, without logs and temporary paths."""
    import nbformat
    from nbclient import NotebookClient

    notebook = nbformat.read(source, as_version=4)
    metadata = dict(notebook.metadata)
    notebook.cells.append(nbformat.v4.new_code_cell(CHECKS))
    NotebookClient(notebook, record_timing=False, coalesce_streams=True, startup_timeout=300).execute()
    notebook.cells.pop()
    notebook.metadata = metadata
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
    text = re.sub(rf"(?<![\w+/])/[\w./-]*/jjq-{source.stem}-\w+", "...", nbformat.writes(notebook))
    target.write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    execute(*map(Path, sys.argv[1:]))
