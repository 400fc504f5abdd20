"""Reads exported Delta tables, and compares them with their topics."""

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable

from jjq.store.delta.location import Location


def opened(location, version=None):
    place = Location(location)
    return DeltaTable(place.uri, version, storage_options=place.options)


def copied(location, version=None):
    return pa.table(opened(location, version).scan())


def unordered(rows):
    """As text, which tells -0.0 from 0.0 and makes NaN equal to itself."""
    return sorted(map(repr, rows.to_pylist()))


def assert_equal(store, location, name="t"):
    topic, found = store.topic(name), copied(location)
    metadata = [
        column for column in found.column_names if column in ("_partition", "_offset", "_timestamp", "_key", "_headers")
    ]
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
