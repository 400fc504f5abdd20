"""The stores and processes of the histories."""

import itertools
import uuid

import pytest

from tests.histories.running import new_processes, new_site, scale_down


@pytest.fixture(scope="module")
def processes():
    started = new_processes()
    yield started
    started.close()


@pytest.fixture
def sites(request, tmp_path, monkeypatch):
    """A function that creates a store. A directory store can be migrated if the test is marked `slow` and not `core`."""
    scale_down(monkeypatch.setattr)
    numbers, markers = itertools.count(), {marker.name for marker in request.node.iter_markers()}
    database = request.getfixturevalue("database") if markers & {"slow", "soak"} and "core" not in markers else None

    def create(backend, **settings):
        url = database and f"{database.url}?schema=s{uuid.uuid4().hex}"
        return new_site(tmp_path / str(next(numbers)), backend, url, **settings)

    return create
