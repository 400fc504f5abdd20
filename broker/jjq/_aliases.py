"""Keeps released module paths importable. An alias loads its targets on first use."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Released path: the modules that now hold its names, searched in order.
ALIASES: dict[str, tuple[str, ...]] = {
    "jjq.batch": ("jjq.api.produce.accumulator",),
    "jjq.channel": ("jjq.api.consume.channel",),
    "jjq.clock": ("jjq.base.clock",),
    "jjq.hints": ("jjq.base.suggestions",),
    "jjq.objects": ("jjq.access.objects", "jjq.model"),
    "jjq.producer": ("jjq.api.produce.producer",),
    "jjq.pubsub": ("jjq.api.consume.pubsub",),
    "jjq.staging": ("jjq.access.stage",),
    "jjq.subscriber": ("jjq.api.consume.subscriber",),
    "jjq.topic": ("jjq.api.topic",),
    "jjq.values": ("jjq.base.checks",),
    # Release 0.10.0 defined public classes here. Pickles name these paths, as do imports that an editor has added.
    "jjq.api.accumulator": ("jjq.api.produce.accumulator",),
    "jjq.api.channel": ("jjq.api.consume.channel",),
    "jjq.api.groups": ("jjq.api.consume.groups",),
    "jjq.api.producer": ("jjq.api.produce.producer",),
    "jjq.api.pubsub": ("jjq.api.consume.pubsub",),
    "jjq.api.read_point": ("jjq.access.read_point",),
    "jjq.api.stage": ("jjq.access.stage",),
    "jjq.api.subscriber": ("jjq.api.consume.subscriber",),
    "jjq.api.topic_log": ("jjq.access.topic_log",),
    "jjq.base.versions": ("jjq.history.versions",),
}


class _AliasImporter:
    def find_spec(self: Any, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in ALIASES else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Asks the import system for an ordinary module object."""

    def exec_module(self, module: ModuleType) -> None:
        for target in reversed(ALIASES[module.__name__]):
            names = vars(importlib.import_module(target))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("_")})


sys.meta_path.append(_AliasImporter())
