"""Copies of the last release's example jobs find the names that they use. `tests/spark/test_jobs_copied.py` runs them."""

import ast
import inspect

from tests.support.copied_jobs import copied_jobs


def missing_attributes(module):
    """Yield each `name.attribute` in a job that a module or class of jjq lacks."""
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            owner = vars(module).get(node.value.id)
            home = inspect.getmodule(owner) if inspect.ismodule(owner) or inspect.isclass(owner) else None
            if home and home.__name__.startswith(("jjq", "pyspark_jjq")) and not hasattr(owner, node.attr):
                yield f"{module.__name__}: {ast.unparse(node)}"


def test_jobs_import_and_find_their_names(tmp_path):
    with copied_jobs(tmp_path) as modules:
        assert modules["ingest"].__file__.startswith(str(tmp_path))
        assert [name for module in modules.values() for name in missing_attributes(module)] == []
