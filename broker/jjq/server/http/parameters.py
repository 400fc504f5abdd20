"""Parameters that several routes share."""

from jjq.server.http.bodies import TOPIC_NAME
from jjq.server.http.routing import Parameter, header, path, query

TOPIC = path("topic", "Topic name.", pattern=TOPIC_NAME)
PARTITION = path("partition", "Partition number.", int, ge=0, le=1023)
OFFSET = path("offset", "Record offset.", int, ge=0, le=1 << 62)
TOPIC_FILTER = query("topic", "Restrict the result to this topic.")
PARTITION_FILTER = query("partition", "Read only this partition.", int, ge=0, le=1023)
TARGET_PARTITION = query("partition", "Target partition; by default chosen from the key.", int, ge=0, le=1023)
TIMEOUT = query("timeout", "Seconds to wait for the first record.", float, default=0, ge=0, le=300)
MAX_BYTES = query(
    "max_bytes",
    "Limit on the total size of keys, values and headers, such as `65536` or `1MB`. The default and maximum is 8 "
    "MiB. A larger record is returned alone.",
)
LAST_EVENT_ID = header("Last-Event-ID", "Resume after this event. Overrides `start`.")
CONTENT_ENCODING = header("Content-Encoding", "`gzip` if the body is compressed. Limits apply after decompression.")
TICKET = query("ticket", "Replaces the token, in a URL from POST /api/tickets.", max_length=100)


def max_records(default: int, limit: int = 10_000) -> Parameter:
    return query("max", "Maximum number of records.", int, default=default, ge=1, le=limit)
