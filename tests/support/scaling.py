"""Finds the tests whose sizes or examples depend on the tier, so that `--rest` repeats only those."""

import ast
import functools
from pathlib import Path

SCALING = frozenset({"by_tier", "is_quick", "sample", "given", "run_state_machine_as_test", "RuleBasedStateMachine"})


@functools.cache
def scaled_names(path: Path) -> frozenset[str]:
    """A module's functions, classes and constants that use one of `SCALING`, directly or through each other."""
    statements = [(_defined(node), _used(node)) for node in ast.parse(path.read_bytes()).body]
    scaled = SCALING
    while new := {name for defined, used in statements if used & scaled for name in defined} - scaled:
        scaled |= new
    return scaled - SCALING


def _defined(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    if isinstance(statement, ast.Assign):
        return set().union(*map(_used, statement.targets))
    return _used(statement)  # such as a loop that fills a list


def _used(node: ast.AST) -> set[str]:
    return {child.id for child in ast.walk(node) if isinstance(child, ast.Name)}
