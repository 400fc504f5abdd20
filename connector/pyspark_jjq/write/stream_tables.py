"""Gives a table that `toTable` has created the settings in its stream's options, such as `retention`.

Spark creates the table without the writer's options. A property therefore marks the table until the stream first plans a
write, which may be only in a later run.
"""

import contextlib

from jjq import Forbidden
from jjq.scans.history import has_had_records
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.stores import find_topic, open_store

AWAITS_SETTINGS = "jjq.awaitsStreamSettings"


def apply_stream_settings(options: SinkOptions) -> None:
    """Apply the options' settings if the table still awaits them. A table that has got rows meanwhile keeps its own."""
    store = open_store(options.path)
    topic = find_topic(store, str(options.topic))
    if topic is None or AWAITS_SETTINGS not in dict(topic.config.properties):
        return
    if options.settings and not has_had_records(topic.row, (offsets.end for offsets in topic.offsets())):
        store.alter_topic(topic.name, properties={AWAITS_SETTINGS: None}, **options.settings)
        return
    with contextlib.suppress(Forbidden):  # the property has no effect once the table has rows
        store.alter_topic(topic.name, properties={AWAITS_SETTINGS: None})
