"""Whichever disk operation fails, following the error's fields stores every record exactly once."""

import itertools
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from tests.crash.checks import open_alone
from tests.support.disk_faults import CHANGES, Failing

VALUES = [b"%d" % n for n in range(6)]
PUSHES = {
    "many": lambda topic, values: topic.push_many(values, keys=values),
    "atomic": lambda topic, values: topic.push_many(values, keys=values, atomic=True),
    "table": lambda topic, values: topic.push_table(pa.table({"value": values}), key="value"),
    "file": lambda topic, values: topic.push_file(b"content", values[0]),
}


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", PUSHES)
def test_retry_never_duplicates(place: Path, name: str) -> None:
    values = VALUES[:1] if name == "file" else VALUES
    with open_alone(place / "store") as store:
        for step in itertools.count(1):
            topic = store.create_topic(f"t{step}", partitions=2)
            try:
                with Failing(step, CHANGES) as failing:
                    PUSHES[name](topic, values)
            except jjq.StoreError as error:
                if error.outcome == "partial":
                    PUSHES[name](topic, [values[i] for i in error.unwritten])
                elif error.retryable or (error.outcome == "unknown" and not topic.describe()["records"]):
                    PUSHES[name](topic, values)
            assert sorted(topic.read().read_all()["value"].to_pylist()) == values, failing.failed
            if failing.failed is None:
                break
    assert step > 10
