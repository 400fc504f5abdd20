"""Replays a backlog in order of event time, without a JVM."""

import pyarrow as pa

from tests.support.readers import drain

TIME = pa.timestamp("us", "UTC")
START, MINUTE = 1_767_225_600 * 10**6, 60 * 10**6
COUNT, LIMIT = 6000, 600
SORTED = [START + n * MINUTE for n in range(COUNT)]


def replay(reader):
    return drain(reader, reader.initialOffset())[1]


def ids(batches):
    return sorted(row["id"] for batch in batches for row in batch)
