"""The state that all handles of one remote store share."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections import deque
from concurrent.futures import ThreadPoolExecutor

from jjq import wire
from jjq.access.topic_log import TopicLog
from jjq.api.features import Features
from jjq.base.clock import now_us
from jjq.base.shared_calls import SharedCalls
from jjq.client.connection import Connection
from jjq.client.direct_read import DirectReader
from jjq.client.log import AppendStreams
from jjq.config import MAX_RECORD_BYTES
from jjq.errors import InvalidArgument, JjqError, StoreReadOnly
from jjq.history.run_ids import RunId
from jjq.history.writer_names import WriterName


class ClientSession:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.location = str(connection.brokers)
        sent_at = now_us()
        hello = connection.greet()
        broker_us = hello.get("now_us", sent_at)  # older brokers do not say
        # The broker read its clock between `sent_at` and now. A reading in that interval gives an offset of zero.
        nearest_local_us = min(max(broker_us, sent_at), now_us())
        self.clock_offset_us: int = broker_us - nearest_local_us
        if hello["protocol"] != wire.PROTOCOL:
            raise InvalidArgument(
                f"the broker at {self.location} (jjq {hello['version']}) uses protocol {hello['protocol']}, not "
                f"{wire.PROTOCOL}; install the same version at both ends"
            )
        self.id = self.identity = str(hello["store"])
        self.read_only = bool(hello["read_only"])
        self.create_topics = bool(hello["create_topics"])
        self.default_partitions = int(hello.get("default_partitions", 1))
        self.append_bytes: int = min(TopicLog.append_bytes, hello["max_request_bytes"])
        self.max_value_bytes: int = hello.get("max_record_bytes", MAX_RECORD_BYTES)  # older brokers do not say
        self.appends_multi_partition = bool(hello.get("parts"))  # whether one append can go to several partitions
        self.features = Features.from_hello(hello)
        self._announced_by = connection.broker
        self.direct_reader = DirectReader()
        self.cold_fields = {"cold": True} if self.features.cold else {}  # an argument that older brokers reject
        self.handle_numbers = itertools.count(1)
        self.abandoned_handles: deque[int] = deque()  # handles that were garbage collected without being closed
        self.streams = AppendStreams(connection)
        self.shared_calls = SharedCalls(connection)
        self.executor = ThreadPoolExecutor(sys.maxsize, "jjq-wait")  # no request may queue behind waiting ones
        connection.idle_callbacks.append(self._close_abandoned)
        connection.start_heartbeat()

    def current_features(self) -> Features:
        """Returns the broker's features.

        It asks again after a restart or failover, and whenever an older broker may have been upgraded.
        """
        if self._announced_by != self.connection.broker or not all(self.features):
            self._ask_features()
        return self.features

    def _ask_features(self) -> None:
        hello = self.connection.ask("hello")
        self.features, self._announced_by = Features.from_hello(hello), hello["broker"]

    def has_lost_multi_partition(self) -> bool:
        """Asks whether the broker has been replaced by an older one, which takes one partition in each append."""
        if self.appends_multi_partition:
            return False
        with contextlib.suppress(JjqError):  # the caller has an error to report already
            self._ask_features()
        return not self.features.resumes_parts

    def has_lost_row_appends(self) -> bool:
        """Asks whether the broker has been replaced by an older one, which takes only Arrow batches."""
        with contextlib.suppress(JjqError):
            self._ask_features()
        return not self.features.appends_rows

    def writer_name(self, name: str) -> str:
        """Returns the name to send for a writer. An older broker knows a `txnAppId` only under its plain name."""
        return name if self.features.table_writers else WriterName(name).app

    def run_id(self, text: str | None) -> str | None:
        """Leave a query's description out for an older broker, which would take each change of it for a new run."""
        if self.features.queries:
            return text
        run = RunId.parse(text)
        if run.query is None:
            return text
        return str(run._replace(query=None))

    def _close_abandoned(self) -> None:
        while self.abandoned_handles:
            self.connection.tell("close_handle", handle=self.abandoned_handles.popleft())

    def check_open(self, write: bool = False) -> None:
        self.connection.check_open()
        if write and self.read_only:
            raise StoreReadOnly(f"the store at {self.location} is read-only")

    def close(self) -> None:
        self.streams.close()
        self.connection.close()
        self.executor.shutdown(wait=False)
