"""Tables that 0.17.0 wrote take Spark's writes."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq.adapter.history import list_history
from tests.compat.harness import V0_17
from tests.support.lost_attempts import count_uncommitted_files
from tests.support.readers import close_stores
from tests.support.writers import LATE_TASK, save, sink

pytestmark = pytest.mark.slow
WRITE = """
import sys
from datetime import datetime
from zoneinfo import ZoneInfo
import jjq, pyarrow as pa

with jjq.open(sys.argv[1], data=sys.argv[2] or None, maintenance=False) as store:
    name = pa.field("name", pa.string(), metadata={"jjq.spark": '{"collation": "UTF8_LCASE"}'})
    store.create_topic("folded", schema=pa.schema([name]), key="name").push({"name": "Ann"})
    times = [datetime(2026, 3, 1, hour, 30, tzinfo=ZoneInfo("Europe/Berlin")) for hour in range(24)]
    rows = pa.table({"ts": pa.array(times, pa.timestamp("us", "UTC"))})
    store.create_topic("days", schema=rows.schema, properties={"jjq.partitionedBy": "days(ts)"}).push_table(rows)
    print(jjq.ReadPoint.of(store.topic("days")).to_json())
"""


@pytest.fixture(params=["directory", "shared"])
def location(request, tmp_path):
    yield tmp_path / "store" if request.param == "directory" else request.getfixturevalue("database").url
    close_stores()


def test_released_store_takes_the_new_writes(location, tmp_path):
    data_location = tmp_path / "data" if "://" in str(location) else ""
    saved_point = V0_17.python("-c", WRITE, location, data_location)
    where = {"url" if "://" in str(location) else "path": location}
    times = [datetime(2026, 3, 2, hour, 30, tzinfo=ZoneInfo("Europe/Berlin")) for hour in range(24)]
    second_day = pa.record_batch({"ts": pa.array(times, pa.timestamp("us", "UTC"))})
    overwrite = {"overwrite": True, "source": "elsewhere", "time_zone": "Europe/Berlin", "task": LATE_TASK}
    with jjq.open(location, read_only=True) as store:
        assert {version["userMetadata"] for version in list_history(store.topic("days"), None)} == {None}

    with pytest.raises(jjq.InvalidArgument):
        save(sink(where, topic="days", partitionOverwriteMode="dynamic"), second_day, **overwrite)
    condition = "ts >= TIMESTAMP '2026-03-02 00:00:00+01:00' AND ts < TIMESTAMP '2026-03-03 00:00:00+01:00'"
    save(sink(where, topic="days", replaceWhere=condition, userMetadata="2 March"), second_day, **overwrite)
    save(sink(where, topic="folded", key="name"), pa.record_batch({"name": ["Bob"]}))

    assert count_uncommitted_files(location) == 0
    with jjq.open(location, maintenance=False) as store:
        assert len(store.topic("days").read().read_all()) == 48
        assert list_history(store.topic("days"), 1)[0]["userMetadata"] == "2 March"
        store.restore_topic("days", jjq.ReadPoint.from_json(saved_point))
        assert len(store.topic("days").read().read_all()) == 24

        # The collated key survives its table's replacements, but no new table gets it.
        folded = store.topic("folded")
        [version] = folded.versions(1)
        store.create_topic("folded", schema=folded.schema, key="name", exist_ok=True)
        store.swap_topic(store.draft_topic("folded", mode="overwrite"))
        store.swap_topic(store.draft_topic("folded", mode="replace", schema={"name": str}, key="name"))
        store.restore_topic("folded", version=version.version)
        assert sorted(store.topic("folded").table()["name"].to_pylist()) == ["Ann", "Bob"]
        with pytest.raises(jjq.SchemaMismatch):
            store.create_topic("copy", schema=folded.schema, key="name")
