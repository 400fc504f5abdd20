"""A lookup from a copy takes one round trip to the database, and none to the bucket."""

import pyarrow as pa
import pytest

from tests.support.copies import earn_copy
from tests.support.costs import counting
from tests.support.shared import Shared

pytestmark = pytest.mark.slow


def test_a_lookup_in_100_partitions_takes_one_round_trip(shared_database, bucket, bucket_proxy):
    with Shared(shared_database, bucket.through(bucket_proxy.port)) as shared:
        topic = shared.open().create_topic("t", schema={"id": int, "n": int}, key="id", partitions=100)
        topic.push_table(pa.table({"id": range(2000), "n": range(2000)}), writer_id="w", batch_id=0)
        earn_copy(topic)
        downloaded = bucket_proxy.downloaded
        with counting() as counted:
            assert topic.get(7)["n"] == 7
            assert len(topic.get_many(range(1000))) == 1000
        assert counted.round_trips == 2
        topic.push_many([{"id": key, "n": -1} for key in range(1000)])
        with counting() as counted:
            assert topic.get_many(range(1000))["n"].to_pylist() == [-1] * 1000
        assert counted.round_trips <= 3
        assert bucket_proxy.downloaded == downloaded
