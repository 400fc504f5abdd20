"""Python programs written against the last release keep working."""

import base64
import importlib
import inspect
import json
import pickle
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jjq
from tests.compat.harness import run_python
from tests.compat.probes import library, names
from tests.compat.recordings import assert_compatible, differences, load, signature_breaks

# Members of the last release that its manual did not show, and that are gone. Empty this when you pin a release.
REMOVED_MEMBERS: dict[str, set[str]] = {}


def member_breaks(path: str, subject: Any, members: dict[str, Any]) -> Iterator[str]:
    for name, released in members.items():
        if name in REMOVED_MEMBERS.get(path, ()):
            continue
        if not hasattr(subject, name):
            yield f"{path}.{name} is missing"
        elif released is not None:
            for problem in signature_breaks(released, names.parameters(getattr(subject, name))):
                yield f"{path}.{name}: {problem}"


@pytest.mark.parametrize("path", load("names"))
def test_name_and_signatures(path: str) -> None:
    released = load("names")[path]
    module, name = path.split(":")
    subject = getattr(importlib.import_module(module), name)
    if module == "jjq":
        assert name in jjq.__all__
    if "same_as" in released:
        assert subject is pkgutil.resolve_name(released["same_as"])
    if "parameters" in released:
        assert list(signature_breaks(released["parameters"], names.parameters(subject))) == []
    if "tuple_fields" in released:  # A new field would break programs that unpack the tuple.
        assert list(subject._fields) == released["tuple_fields"]
    members = released.get("members", {})
    if f"embedded {path}" in load("members"):  # A property may become an attribute, which only a live object shows.
        members = {name: each for name, each in members.items() if each is not None}
    assert list(member_breaks(path, subject, members)) == []


def test_public_modules_are_attributes_after_a_plain_import() -> None:
    not_imported_by_release = {"jjq.cli", "jjq.migration", "jjq.recovery", "jjq.reports"}
    modules = sorted({name for name in names.MODULE_NAMES if name.startswith("jjq.")} - not_imported_by_release)
    paths = [f"{module}.{names.MODULE_NAMES[module].split()[0]}" for module in modules]
    assert run_python("-c", f"import jjq; print(all(map(callable, [{', '.join(paths)}])))") == "True\n"


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["embedded", "remote"])
def test_members_of_live_objects(backend: str, tmp_path: Path) -> None:
    found = []
    with names.live_objects(tmp_path, backend) as objects:
        for path, subject in objects.items():
            released = load("members")[f"{backend} {path}"]
            if released["is_instance"]:
                assert isinstance(subject, pkgutil.resolve_name(path))
            found += member_breaks(path, subject, released["members"])
    assert not found, "\n".join(found)


def test_error_classes_bases_and_codes(tmp_path: Path) -> None:
    assert_compatible("errors", names.errors(tmp_path))


@pytest.mark.slow
def test_logger_names() -> None:
    # A new process, because other tests create loggers by asking for them.
    program = "import json; from tests.compat.probes.names import loggers; print(json.dumps(loggers(None)))"
    assert_compatible("loggers", json.loads(run_python("-c", program)))


@pytest.mark.parametrize("path", load("pickles"))
def test_released_pickle_loads_and_pickles_again(path: str) -> None:
    released = load("pickles")[path]
    value = pickle.loads(base64.b64decode(released["pickle"]))
    for each in (value, pickle.loads(pickle.dumps(value))):
        assert type(each) is pkgutil.resolve_name(path)
        assert list(differences(released["state"], names.state(each))) == []


def test_released_pickles_equal_the_same_values_built_today() -> None:
    released = load("pickles")
    expected = {path: value for path, value in names.examples().items() if path in released}
    assert {path: pickle.loads(base64.b64decode(released[path]["pickle"])) for path in expected} == expected


def test_every_picklable_public_class_has_a_recording(tmp_path: Path) -> None:
    """A class that is not released yet needs a value in `names.examples`, which the next release then records."""

    def classes(paths: Any) -> set[type]:
        return set(filter(inspect.isclass, map(pkgutil.resolve_name, paths)))

    handles = {jjq.TopicReader}  # the interface of a reader, which holds open files
    with names.live_objects(tmp_path / "live", "embedded") as objects:
        for path, subject in objects.items():
            try:
                pickle.dumps(subject)
            except TypeError:
                handles |= classes([path])
    released = classes(path for path in load("names") if path.startswith("jjq"))
    assert released - handles - classes(load("pickles")) == set()
    public = classes(f"jjq:{name}" for name in jjq.__all__)
    assert public - handles - classes(names.pickles(tmp_path / "probed")) == set()


@pytest.mark.slow
def test_embedded_results(tmp_path: Path) -> None:
    assert_compatible("embedded", library.embedded(tmp_path))


@pytest.mark.slow
def test_remote_results(tmp_path: Path) -> None:
    assert_compatible("remote", library.remote(tmp_path))
