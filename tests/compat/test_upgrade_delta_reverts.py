"""A Delta stream with skipChangeCommits passes a revert in an export that 0.17.0 began."""

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.delta import streamed

WRITE = """
import sys
import jjq

with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", schema={"id": int})
    topic.push({"id": 1})
    store.export_delta("t", sys.argv[2])
    topic.push({"id": 2})
    store.overwrite_topic("t", [{"id": 9}])
"""


@pytest.mark.slow
def test_stream_that_skips_changes_gets_each_row_once(tmp_path):
    lake = tmp_path / "lake"
    V0_17.python("-c", WRITE, tmp_path / "store", lake)
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.revert_topic("t").push({"id": 3})
        store.erase_replaced("t")
        store.export_delta("t", lake)
    assert streamed(lake) == [1, 2, 3]
