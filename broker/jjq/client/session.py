"""The state that all handles of one remote store share."""

import itertools
import sys
from collections import deque
from concurrent.futures import ThreadPoolExecutor

from jjq.access.store_state import BackdatedDeleter
from jjq.access.topic_log import TopicLog
from jjq.base.clock import now_us
from jjq.base.shared_calls import SharedCalls
from jjq.client.connection import Connection
from jjq.client.direct_read import DirectReader
from jjq.client.log import AppendStreams
from jjq.errors import StoreReadOnly


class ClientSession:
    delete_backdated: BackdatedDeleter

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.location = str(connection.brokers)
        sent_at = now_us()
        hello = connection.greet()
        broker_us = hello["now_us"]
        # The broker read its clock between `sent_at` and now. A reading in that interval gives an offset of zero.
        nearest_local_us = min(max(broker_us, sent_at), now_us())
        self.clock_offset_us: int = broker_us - nearest_local_us
        self.id = self.identity = str(hello["store"])
        self.read_only = bool(hello["read_only"])
        self.create_topics = bool(hello["create_topics"])
        self.default_partitions = int(hello["default_partitions"])
        self.append_bytes: int = min(TopicLog.append_bytes, hello["max_request_bytes"])
        self.max_value_bytes: int = hello["max_record_bytes"]
        self.direct_reader = DirectReader()
        self.handle_numbers = itertools.count(1)
        self.abandoned_handles: deque[int] = deque()  # handles that were garbage collected without being closed
        self.streams = AppendStreams(connection)
        self.shared_calls = SharedCalls(connection)
        self.executor = ThreadPoolExecutor(sys.maxsize, "jjq-wait")  # no request may queue behind waiting ones
        connection.idle_callbacks.append(self._close_abandoned)
        connection.start_heartbeat()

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
