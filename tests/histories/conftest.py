"""The stores and processes of the histories."""

import itertools
import uuid

import pytest

from tests.histories.running import new_processes, new_site, scale_down
from tests.support.tiers import QUICK_TIERS, tier_of


@pytest.fixture(scope="module")
def processes():
    started = new_processes()
    yield started
    started.close()


@pytest.fixture
def sites(request, tmp_path, monkeypatch):
    """A function that creates a store. A directory store can be migrated unless `./run test` runs the case."""
    scale_down(monkeypatch.setattr)
    numbers = itertools.count()
    database = None if tier_of(request.node) in QUICK_TIERS else request.getfixturevalue("database")

    def create(backend, **settings):
        url = database and f"{database.url}?schema=s{uuid.uuid4().hex}"
        return new_site(tmp_path / str(next(numbers)), backend, url, **settings)

    return create
