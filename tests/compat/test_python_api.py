"""Python programs written against a release keep working."""

import base64
import importlib
import inspect
import itertools
import json
import pickle
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jjq
from tests.compat.harness import LATEST, RELEASES, V0_10, Release, broker, run_python, since
from tests.compat.probes import library, names
from tests.compat.recordings import assert_compatible, differences, entries, load, signature_breaks


def member_breaks(path: str, subject: Any, members: dict[str, Any]) -> Iterator[str]:
    for name, released in members.items():
        if not hasattr(subject, name):
            yield f"{path}.{name} is missing"
        elif released is not None:
            for problem in signature_breaks(released, names.parameters(getattr(subject, name))):
                yield f"{path}.{name}: {problem}"


@pytest.mark.parametrize(("release", "path"), entries("names"), ids=str)
def test_name_and_signatures(release: Release, path: str) -> None:
    released = load(release, "names")[path]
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
    if f"embedded {path}" in load(
        release, "members"
    ):  # A property may become an attribute, which only a live object shows.
        members = {name: each for name, each in members.items() if each is not None}
    assert list(member_breaks(path, subject, members)) == []


def test_old_modules_are_attributes_after_a_plain_import() -> None:
    not_imported_by_release = {"jjq.cli", "jjq.reports"}
    modules = sorted({name for name in names.MODULE_NAMES if name.startswith("jjq.")} - not_imported_by_release)
    paths = [f"{module}.{names.MODULE_NAMES[module].split()[0]}" for module in modules]
    assert run_python("-c", f"import jjq; print(all(map(callable, [{', '.join(paths)}])))") == "True\n"


@pytest.mark.parametrize("backend", ["embedded", "remote"])
def test_members_of_live_objects(backend: str, tmp_path: Path) -> None:
    found = []
    with names.live_objects(tmp_path, backend) as objects:
        for release, (path, subject) in itertools.product(RELEASES, objects.items()):
            released = load(release, "members")[f"{backend} {path}"]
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


@pytest.mark.parametrize(("release", "path"), entries("pickles"), ids=str)
def test_released_pickle_loads_and_pickles_again(release: Release, path: str) -> None:
    released = load(release, "pickles")[path]
    value = pickle.loads(base64.b64decode(released["pickle"]))
    for each in (value, pickle.loads(pickle.dumps(value))):
        assert type(each) is pkgutil.resolve_name(path)
        assert list(differences(released["state"], names.state(each))) == []


@pytest.mark.parametrize("release", since(V0_10), ids=str)
def test_released_pickles_equal_the_same_values_built_today(release: Release) -> None:
    released = load(release, "pickles")
    expected = {path: value for path, value in names.examples().items() if path in released}
    assert {path: pickle.loads(base64.b64decode(released[path]["pickle"])) for path in expected} == expected


@pytest.mark.slow
@pytest.mark.rotated(V0_10)
def test_public_classes_import_from_the_modules_that_defined_them_in_0_10() -> None:
    script = "import jjq; print(*(f'{getattr(jjq, name).__module__}:{name}' for name in jjq.__all__ if name != 'open'))"
    paths = V0_10.python("-c", script).split()
    assert "jjq.api.producer:Producer" in paths
    assert [pkgutil.resolve_name(path) for path in paths] == [getattr(jjq, path.split(":")[1]) for path in paths]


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
    released = classes(path for path in load(LATEST, "names") if path.startswith("jjq"))
    assert released - handles - classes(load(LATEST, "pickles")) == set()
    public = classes(f"jjq:{name}" for name in jjq.__all__)
    assert public - handles - classes(names.pickles(tmp_path / "probed", LATEST)) == set()


def test_embedded_results(tmp_path: Path) -> None:
    assert_compatible("embedded", library.embedded(tmp_path))


def test_remote_results(tmp_path: Path) -> None:
    assert_compatible("remote", library.remote(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=str)
@pytest.mark.rotated
def test_released_client_with_current_broker(tmp_path: Path, release: Release) -> None:
    with broker(tmp_path / "store", "--no-http") as addresses:
        found = json.loads(release.python("-m", library.__name__, addresses["flight"], release))
    assert f"jjq-{release}-" in found["imported"]
    assert list(differences(load(release, "remote"), found)) == []  # without corrections, which are in the client
