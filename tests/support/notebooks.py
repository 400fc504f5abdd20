"""Runs a notebook without Jupyter, and collects its outputs."""

import ast
import base64
import contextlib
import io
import json
import sys
from pathlib import Path
from typing import Any

NOTEBOOKS = sorted((Path(__file__).resolve().parents[2] / "notebooks").glob("*.ipynb"))
DPI = 72


def load(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text(encoding="utf-8"))


def execute(path: Path, names: dict[str, Any]) -> dict[str, Any]:
    """Run the code cells in the namespace `names`, and return the notebook with their outputs."""
    notebook = load(path)
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    for count, cell in enumerate(cells, 1):
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            value = run_cell(f"{path.name} cell {cell['id']}", "".join(cell["source"]), names)
        outputs = []
        if printed.getvalue():
            outputs.append({"name": "stdout", "output_type": "stream", "text": lines(printed.getvalue(), names)})
        if value is not None:
            data = {"text/html": lines(value._repr_html_(), names)} if hasattr(value, "_repr_html_") else {}
            data["text/plain"] = lines(repr(value), names)
            outputs.append({"data": data, "execution_count": count, "metadata": {}, "output_type": "execute_result"})
        cell.update(execution_count=count, outputs=outputs + figures())
    return notebook


def run_cell(where: str, source: str, names: dict[str, Any]) -> Any:
    """Return the value that a kernel would show: that of a final expression without a semicolon."""
    body = ast.parse(source, where).body
    last = body.pop() if body and isinstance(body[-1], ast.Expr) and not source.endswith(";") else None
    exec(compile(ast.Module(body, []), where, "exec"), names)
    return last and eval(compile(ast.Expression(last.value), where, "eval"), names)


def lines(text: str, names: dict[str, Any]) -> list[str]:
    """Split text as Jupyter stores it, without the path of the notebook's temporary directory."""
    return text.replace(str(names["directory"]), "...").splitlines(keepends=True)


def figures() -> list[dict[str, Any]]:
    """Close the open Matplotlib figures and return them as outputs."""
    outputs = []
    pyplot = sys.modules.get("matplotlib.pyplot")
    for number in pyplot.get_fignums() if pyplot else ():
        figure, image = pyplot.figure(number), io.BytesIO()
        figure.savefig(image, format="png", dpi=DPI, bbox_inches="tight", metadata={"Software": None})
        data = {"image/png": base64.b64encode(image.getvalue()).decode(), "text/plain": [repr(figure)]}
        outputs.append({"data": data, "metadata": {}, "output_type": "display_data"})
        pyplot.close(figure)
    return outputs


def save(path: Path, notebook: dict[str, Any]) -> None:
    path.write_text(json.dumps(notebook, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
