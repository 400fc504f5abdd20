"""The `evicted` backend: an embedded store that moves all its records to a bucket before every read."""

import contextlib
import functools
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import jjq
from jjq.directory.archive import policy
from jjq.engine.channels.channel import EngineChannel
from jjq.engine.consume.subscriber import EngineSubscriber
from jjq.engine.maintenance import scheduler
from tests.support.cold import maintain
from tests.support.stores import roll

MODULES = {
    "channel",
    "columns",
    "keyed_topics",
    "max_bytes",
    "objects",
    "push_and_read",
    "receive_max_bytes",
    "seek",
    "subscriber",
}
READS = {
    jjq.Store: ("open_object", "read_slices"),
    jjq.Topic: ("read", "offset_for_timestamp"),
    EngineSubscriber: ("pop", "peek", "poll", "seek", "__iter__"),
    EngineChannel: ("receive",),
}


@contextlib.contextmanager
def evicting(directory: Path, url: str) -> Iterator[None]:
    mutex = threading.Lock()

    def after_eviction(method):
        @functools.wraps(method)
        def read(*arguments, **keywords):
            with mutex, contextlib.suppress(jjq.TopicDeleted, jjq.TopicNotFound):
                topics = [topic for topic in store.topics() if not topic.config.ephemeral]
                if local := [each for topic in topics for each in topic.segments() if each.local and each.rows]:
                    for each in local:
                        roll(store, each.topic, each.partition)
                    assert maintain(store).evicted
            return method(*arguments, **keywords)

        return read

    with jjq.open(directory, maintenance=False) as store, pytest.MonkeyPatch.context() as patch:
        store.set_cold_store(url)
        patch.setattr(scheduler, "INTERVAL_S", 3600.0)
        # Replacing the policy leaves the topics' settings as the tests expect them.
        patch.setattr(policy, "evicts", lambda _: True)
        patch.setattr(policy, "select_evictions", lambda files, *_: [each for each in files if each.key])
        for owner, names in READS.items():
            for name in names:
                patch.setattr(owner, name, after_eviction(getattr(owner, name)))
        yield
