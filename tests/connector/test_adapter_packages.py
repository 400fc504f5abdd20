"""The Java adapter's packages import only lower ones, and only the lowest looks into Spark by name."""

import re

import pytest

from tests.support.java_format import JAVA

# As in .importlinter, each package may import those after it.
LAYERS = ["format", "catalog", "merge", "write", "read", "realtime", "stream", "table", "task", "host", "internals"]
REFLECTION = re.compile(
    r"java\.lang\.reflect|ReflectiveOperation|StackTrace|StackWalker|Class\.forName|\.getClass\(\)|\.class\.get"
)
FILES = sorted(JAVA.glob("jjq/spark/*/*.java"))


def test_every_package_has_a_layer_and_a_description():
    described_packages = {file.parent.name for file in FILES if file.name == "package-info.java"}
    assert {file.parent.name for file in FILES} == described_packages == set(LAYERS)


@pytest.mark.parametrize("package", LAYERS)
def test_package_imports_only_lower_layers(package):
    code = "".join(re.sub(r'"[^"\n]*"', "", file.read_text()) for file in FILES if file.parent.name == package)
    assert set(re.findall(r"\bjjq\.spark\.(\w+)", code)) <= set(LAYERS[LAYERS.index(package) :])


def test_only_internals_use_reflection_or_the_call_stack():
    assert {file.parent.name for file in JAVA.rglob("*.java") if REFLECTION.search(file.read_text())} == {"internals"}


def test_only_one_class_suppresses_warnings_for_all_its_members():
    names = [file.stem for file in FILES if re.search("^@SuppressWarnings", file.read_text(), re.MULTILINE)]
    assert names == ["MergeRule"]
