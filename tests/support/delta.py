"""Reads exported Delta tables, and compares them with their topics."""

import json
import os
import re
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable

from jjq.columns.schema import METADATA_TYPES
from jjq.store.delta.location import DeltaLocation


def opened(location, version=None):
    place = DeltaLocation(location)
    return DeltaTable(place.uri, version, storage_options=place.options)


def copied(location, version=None):
    return pa.table(opened(location, version).scan())


def unordered(rows):
    """As text, which tells -0.0 from 0.0 and makes NaN equal to itself."""
    return sorted(map(repr, rows.to_pylist()))


def assert_equal(store, location, name="t"):
    topic = store.topic(name)
    found = copied(location)
    found = found.drop_columns(
        [field.name for field in opened(location).schema().fields if "jjq.dayOf" in field.metadata]
    )
    metadata = [column for column in found.column_names if column in METADATA_TYPES]
    expected = topic.read(metadata=metadata, latest_by_key=bool(topic.key)).read_all()
    assert sorted(found.column_names) == sorted(expected.column_names)
    assert unordered(found.select(expected.column_names).cast(expected.schema)) == unordered(expected)


def exported(store, location, **options):
    """Exports the topic `t`, checks the copy, and returns the action and the number of written rows."""
    result = store.export_delta("t", location, **options)
    assert_equal(store, location)
    return result.action, result.records


def files_with(folder, text):
    """The paths that have the text in their name or content, including compressed Parquet."""

    def content(path):
        if path.suffix == ".parquet":
            with pq.ParquetFile(path) as file:
                return repr(file.read().to_pylist())
        return path.read_text(errors="replace") if path.is_file() else ""

    return [path for path in folder.rglob("*") if text in path.name or text in content(path)]


def commits(folder):
    """The actions of each commit in the log, by version."""
    paths = sorted(folder.glob("_delta_log/*.json"))
    return {int(path.stem): list(map(json.loads, path.read_text().splitlines())) for path in paths}


def streamed(folder, column="id"):
    """The sorted values that a stream with skipChangeCommits gets. It skips every commit that removes data."""
    values = []
    for actions in commits(folder).values():
        if not any(action.get("remove", {}).get("dataChange") for action in actions):
            for file in (action["add"] for action in actions if action.get("add", {}).get("dataChange")):
                with pq.ParquetFile(folder / unquote(file["path"])) as content:
                    values += content.read()[column].to_pylist()
    return sorted(values)


def age(folder, hours):
    """Moves the times of all files, commits and removals into the past."""
    seconds = int(hours * 3600)

    def earlier(units_in_a_second):
        return lambda found: str(int(found[0]) - seconds * units_in_a_second)

    for checksum in list(folder.glob("_delta_log/.*.crc")):  # Hadoop's
        checksum.unlink()
    for path in list(folder.rglob("*")):
        modified = path.stat().st_mtime - seconds
        if path.suffix == ".json" and "jjq.position" in path.read_text():
            text = re.sub(r'(?<=imestamp":)\d+', earlier(1000), path.read_text())
            path.write_text(re.sub(r"(?<=[\[ ])\d{10}(?=\.\d)", earlier(1), text))
        elif path.name.endswith(".checkpoint.parquet"):
            _age_checkpoint(path, seconds)
        os.utime(path, (modified, modified))


def _age_checkpoint(path, seconds):
    stored = pq.read_table(path)
    actions = stored.to_pylist()
    for action in actions:
        if action["remove"]:
            action["remove"]["deletionTimestamp"] -= seconds * 1000
    pq.write_table(pa.Table.from_pylist(actions, stored.schema), path)


class Clock:
    """Stands in for the `time` module of a follower."""

    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
