"""Everything that can be read from the store fixture."""

from pathlib import Path
from typing import Any

import jjq
from tests.compat.harness import LATEST, Release
from tests.compat.probes.library import plain


def observe(directory: Path, release: Release = LATEST) -> dict[str, Any]:
    with jjq.open(release.unpack("store", directory) / "store", create=False, maintenance=False) as store:
        found: dict[str, Any] = {"id": store.id, "problems": store.verify().problems}
        for topic in store.topics():
            found[f"topic {topic.name}"] = [topic.id, topic.schema, topic.config.to_dict(), topic.paused]
            found[f"segments of {topic.name}"] = [(each.state, each.start, each.end) for each in topic.segments()]
            found[f"records of {topic.name}"] = [
                list(topic.records(topic.plan(each.partition, each.start, each.end))) for each in topic.offsets()
            ]
        found["writers"] = store.writers()
        found["objects"] = store.list_objects()
        with store.open_object(found["records of files"][0][0]) as content:
            found["object content"] = content.read()
        with store.subscriber("reader") as subscriber:
            found["subscriber"] = [record.offset for record in subscriber.poll()]
        with store.channel("log", "workers") as channel:
            found["max_attempts"] = channel.max_attempts
            found["deliveries"] = sorted((each.record.offset, each.attempts) for each in channel.receive(100))
        return plain(found)
