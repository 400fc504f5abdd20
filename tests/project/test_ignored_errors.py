"""The source uses `jjq.base.filesystem` instead of the standard calls that take any OSError to mean "absent"."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MARK = "# best effort"
FUNCTIONS = {
    *(f"os.path.{name}" for name in ("exists", "lexists", "isdir", "isfile", "islink", "ismount")),
    *("os.walk", "os.fwalk", "glob.glob", "glob.iglob"),
}
# Other classes have methods with some of these names, but those take arguments.
PATH_TESTS = {"exists", "is_dir", "is_file", "is_symlink", "is_mount", "is_fifo", "is_socket", "walk"}
PATH_LISTINGS = {"glob", "rglob"}


def ignores_errors(node):
    match node:
        case ast.Call(func=ast.Attribute(attr=name), args=arguments):
            return name in PATH_LISTINGS or (name in PATH_TESTS and not arguments)
        case ast.Attribute(value=ast.Name(id="Path"), attr=name):
            return name in PATH_TESTS | PATH_LISTINGS
        case ast.Attribute(value=ast.Name() | ast.Attribute()):
            return ast.unparse(node) in FUNCTIONS
        case ast.ImportFrom(module=module, names=aliases):
            return any(f"{module}.{alias.name}" in FUNCTIONS for alias in aliases)
    return False


def unmarked_lines(source):
    lines = source.splitlines()
    numbers = {node.lineno for node in ast.walk(ast.parse(source)) if ignores_errors(node)}
    return [number for number in sorted(numbers) if MARK not in lines[number - 1]]


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("(root / name).exists()", True),
        ("path.is_dir(follow_symlinks=False)", True),
        ("path.glob('*')", True),
        ("map(Path.is_file, paths)", True),
        ("filter(os.path.isdir, names)", True),
        ("os.walk(root)", True),
        ("from os.path import lexists", True),
        ("path.exists()  # best effort: only for a hint", False),
        ("filesystem.exists(path)", False),
    ],
)
def test_check_recognises_the_calls(source, is_found):
    assert bool(unmarked_lines(source)) == is_found


@pytest.mark.slow
@pytest.mark.core
def test_source_never_mistakes_an_error_for_absence():
    sources = {
        path: path.read_text(encoding="utf-8")
        for name in ("broker", "connector", "spark_jobs")
        for path in (ROOT / name).rglob("*.py")
    }
    assert len(sources) > 100
    findings = [
        f"{path.relative_to(ROOT)}:{number}" for path, source in sources.items() for number in unmarked_lines(source)
    ]
    assert findings == []
