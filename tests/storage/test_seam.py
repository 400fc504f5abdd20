"""The two backends are siblings under typed protocols, and every catalog script and transaction reaches both."""

import ast
import re
from pathlib import Path

import pytest

import jjq
from jjq.catalog.statements import additions
from jjq.postgres import sql

SOURCE = Path(jjq.__file__).parent


def classes(package):
    for path in (SOURCE / package).rglob("*.py"):
        yield from (node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ClassDef))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("backend", ["directory", "postgres"])
@pytest.mark.slow
def test_no_backend_class_extends_the_engine_the_catalog_or_a_shared_part(backend):
    others = {each.name for package in ("engine", "catalog", "storage") for each in classes(package)}
    assert not [each.name for each in classes(backend) for base in each.bases if ast.unparse(base) in others]


@pytest.mark.parametrize("module", ["contracts", "upkeep", "coordinator"])
def test_no_untyped_value_crosses_the_seam(module):
    tree = ast.parse((SOURCE / "storage" / f"{module}.py").read_text())
    assert not [node.lineno for node in ast.walk(tree) if isinstance(node, ast.Name) and node.id == "Any"]


@pytest.mark.slow
def test_every_catalog_transaction_is_retried():
    methods = [method for each in classes("catalog") for method in each.body if isinstance(method, ast.FunctionDef)]
    opening = [each for each in methods if re.search(r"with \S*driver\b.*\.(write|snapshot)\(", ast.unparse(each))]
    assert len(opening) > 20
    undecorated = [each for each in opening if "transaction" not in map(ast.unparse, each.decorator_list)]
    assert [each.name for each in undecorated] == ["_commit"]  # of channel requests, which chooses its driver first
    assert "driver.retry(transaction)" in ast.unparse(undecorated[0])


def test_both_backends_get_every_added_table(tmp_path, shared):
    added = set(re.findall(r"CREATE TABLE IF NOT EXISTS (\w+)", "".join(additions().values())))
    assert "uploads" in added
    with jjq.open(tmp_path) as store:
        assert all(store.context.catalog.driver.table(name)[0] for name in added)
    assert added <= {
        name for (name,) in shared.sql("SELECT tablename FROM pg_tables WHERE schemaname = %s", shared.schema)
    }
    recorded = shared.sql("SELECT substr(key, 10) FROM meta WHERE starts_with(key, 'addition ')")
    assert {name for (name,) in recorded} == set(sql.ADDITIONS)
