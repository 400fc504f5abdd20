"""A release's Delta copies and Protobuf pipes continue where they stopped."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_12
from tests.compat.lake_fixture import LATE_ROW, ROWS
from tests.support.delta import copied
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_12))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("lake_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("lake_store", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        yield store
    assert_intact(location)


def rows_of(table):
    return sorted(table.select(["id", "city"]).to_pylist(), key=lambda row: row["id"])


@pytest.mark.parametrize("name", ["log", "keyed"])
@pytest.mark.sampled(2, each="release")
def test_delta_copy_gets_later_rows_and_deletes(store, tmp_path, name):
    copy = tmp_path / "copies" / name
    assert rows_of(copied(copy)) == ROWS

    result = store.export_delta(name, copy)
    assert rows_of(copied(copy)) == [*ROWS, LATE_ROW]
    if name == "log":
        assert result.records == 1

    store.delete_rows(name, "id = 1")
    store.export_delta(name, copy)
    assert rows_of(copied(copy)) == [*ROWS[1:], LATE_ROW]


def test_protobuf_pipe_decodes_the_next_record_with_its_saved_schema(store):
    store.run_pipes()
    assert rows_of(store.topic("decoded").read().read_all()) == [*ROWS, LATE_ROW]
    [pipe] = store.pipes()
    assert (pipe.state, pipe.lag, pipe.dead) == ("running", 0, 1)
