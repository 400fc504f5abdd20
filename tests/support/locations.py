"""A store of each kind, for tests that open it more than once. Import the fixtures into the test's module."""

import pytest

import jjq
from tests.support.shared import local_shared


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, tmp_path):
    if request.param == "directory":
        yield tmp_path / "store"
    else:
        with local_shared(request.getfixturevalue("database"), tmp_path / "data") as shared:
            shared.open()
            yield shared.url


@pytest.fixture
def store(location):
    with jjq.open(location, maintenance=False) as opened:
        yield opened
