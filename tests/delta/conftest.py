import pytest

import jjq


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


@pytest.fixture
def lake(tmp_path):
    return tmp_path / "the lake é"


@pytest.fixture
def topic(store):
    created = store.create_topic("t", schema={"id": int, "text": str}, sync="none")
    created.push_many([{"id": 1, "text": "secret"}, {"id": 2, "text": "public"}])
    return created
