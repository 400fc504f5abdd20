"""Loads the names of the package `jjq` on first use. `__init__.py` imports the same names for type checkers."""

import concurrent.futures.thread  # noqa: F401 - cannot be imported once the main thread has exited
import importlib
import sys
from typing import Any

import jjq.api.produce.open_producers  # registers its exit handler before the program's, so that it runs after them
import jjq.base.clock  # noqa: F401 - keeps the real clock before a test can replace it
from jjq.base.imports import late_import

_NAMES_BY_MODULE = {
    "api.produce.accumulator": "PushFuture",
    "api.consume.channel": "Channel Delivery",
    "api.consume.groups": "GroupInfo GroupMember GroupPartition",
    "api.produce.producer": "Producer",
    "api.consume.pubsub": "PubSub",
    "access.read_point": "ReadPoint",
    "access.stage": "Stage",
    "api.consume.subscriber": "Subscriber",
    "api.topic": "Topic",
    "access.topic_log": "TopicReader",
    "history.versions": "Version",
    "config": "TopicConfig",
    "model": "ChannelCounts Commit ConsumerInfo ObjectInfo PartitionLag PartitionOffsets Position PositionRange "
    "Positions Record SegmentInfo Slice StagedFile TopicOffsets WriterInfo",
    "pipe_settings": "PipeInfo",
    "reports": "BrokerInfo DeltaExport LostRange MaintenanceReport Problem RepairReport VacuumReport VerifyReport",
    "store": "Store connect",
}
# Public name: its module, and its name there.
EXPORTS = {name: (module, name) for module, names in _NAMES_BY_MODULE.items() for name in names.split()}
EXPORTS["open"] = ("store", "open_store")
# Programs use these as attributes, such as `jjq.model.Record`, without importing them.
_MODULES = ("config", "model", "pipe_settings", "reports", "start", "store")


def load_export(name: str) -> Any:
    """Import an attribute of `jjq`. Later lookups find it in the package and do not come here."""
    if name not in EXPORTS and name not in _MODULES:
        raise AttributeError(f"module 'jjq' has no attribute {name!r}")
    with late_import():
        if name not in EXPORTS:
            return importlib.import_module(f"jjq.{name}")
        module, attribute = EXPORTS[name]
        export = getattr(importlib.import_module(f"jjq.{module}"), attribute)
    return vars(sys.modules["jjq"]).setdefault(name, export)


def list_names() -> list[str]:
    return sorted({*vars(sys.modules["jjq"]), *EXPORTS, *_MODULES})
