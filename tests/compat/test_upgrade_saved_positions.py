"""Positions from before release 0.17.0 renumbered a topic are translated or refused. No JVM is needed."""

import json
import shutil

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support import readers
from tests.support.delta import exported, streamed
from tests.support.http import http_serving
from tests.support.skipping_streams import drain, skipping

pytestmark = pytest.mark.slow

# Each reader has the rows 0 to 3 of `t`, and lacks 4 and 5. The delete then moves the rows 2 to 5 to the offsets 0 to 3.
PROGRAM = """
import json, sys, jjq, pyarrow as pa
from jjq.server.http.cursors import format_cursor, resolve_positions
from pyspark_jjq import DefaultSource

path, lake = sys.argv[1:]

def checkpoint(name):
    source = DefaultSource({"path": path, "topic": name, "startingOffsets": "earliest"})
    reader = source.streamReader(source.schema())
    return reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit())

def dated(*days):
    return pa.table({"id": days, "_timestamp": pa.array([day * 86400 for day in days], pa.timestamp("s", "UTC"))})

with jjq.open(path, maintenance=False) as store:
    topic = store.create_topic("t", schema={"id": int})
    topic.push_many([{"id": n} for n in range(4)])
    positions = {
        "checkpoint": checkpoint("t"),
        "cursor": format_cursor({topic.id: resolve_positions(topic, "latest")}),
        "point": jjq.ReadPoint.of(topic).to_json(),
    }
    store.export_delta("t", lake)
    topic.push_many([{"id": 4}, {"id": 5}])
    store.delete_rows("t", "id < 2")
    assert store.topic("t").offsets()[0].end == 4
    for name, day in (("sorted", 2), ("last", 4)):
        store.create_topic(name, schema={"id": int})
        store.overwrite_topic(name, dated(1, 3))
        positions[name] = checkpoint(name)
        store.overwrite_topic(name, dated(day), f"id = {day}")
    store.create_topic("marked").keep_offsets()
print(json.dumps(positions))
"""


@pytest.fixture(scope="module")
def release_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("renumbered")
    return folder, json.loads(V0_17.python("-c", PROGRAM, folder / "store", folder / "lake"))


@pytest.fixture
def positions(release_run):
    return release_run[1]


@pytest.fixture(params=["as released", "corrected again"])
def store(request, release_run, tmp_path):
    """The upgraded store, to which the rows 6 and 7 have been appended."""
    shutil.copytree(release_run[0], tmp_path, dirs_exist_ok=True)
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        opened.topic("t").push({"id": 6})
        if request.param == "corrected again":
            opened.delete_rows("t", "id = 2")
        opened.topic("t").push({"id": 7})
        yield opened
        readers.close_stores()


def test_checkpoint_goes_on_only_with_skip_change_commits(store, positions):
    with pytest.raises(jjq.DataLoss):
        drain(readers.stream(store), positions["checkpoint"])
    assert drain(skipping(store), positions["checkpoint"])[1] == [4, 5, 6, 7]


def test_checkpoint_is_refused_once_its_topic_is_erased(store, positions):
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), positions["checkpoint"])


def test_new_rows_of_a_dated_load_are_read_unless_they_were_sorted_among_older_ones(store, positions):
    assert drain(skipping(store, subscribe="last"), positions["last"])[1] == [4]
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store, subscribe="sorted"), positions["sorted"])


def test_progress_report_and_read_point_are_refused(store, positions):
    with pytest.raises(jjq.OffsetOutOfRange):
        readers.batch(store, startingOffsets=json.dumps(positions["checkpoint"])).partitions()
    with pytest.raises(jjq.DataLoss):
        store.topic("t").change_feed(jjq.ReadPoint.from_json(positions["point"]))


def test_http_cursor_is_refused_or_skips_nothing(store, positions, tmp_path):
    with http_serving(tmp_path / "store") as front:
        query = {"start": positions["cursor"]}
        assert front.code("GET", "/api/topics/t/records", params=query) == (410, "topic_deleted")
        page = front.json("GET", "/api/records", params=query | {"topics": "t"})
    assert [record["value"]["id"] for record in page["records"]][-4:] == [4, 5, 6, 7]


def test_delta_export_gives_a_stream_each_row_once(store, tmp_path):
    exported(store, tmp_path / "lake")
    assert streamed(tmp_path / "lake") == list(range(8))


def test_offsets_go_on_from_the_renumbered_end(store):
    assert store.topic("t").read(4).read_all()["id"].to_pylist() == [6, 7]


def test_topic_file_with_the_former_mark_is_intact(release_run):
    with jjq.open(release_run[0] / "store", read_only=True) as store:
        assert list(store.verify().problems) == []
