"""Keeps the module paths of release 0.1.0 importable. An alias loads its targets on first use."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Released path: the modules that now hold its names, searched in order.
ALIASES: dict[str, tuple[str, ...]] = {
    "jjq.batch": ("jjq.api.accumulator",),
    "jjq.channel": ("jjq.api.channel",),
    "jjq.clock": ("jjq.base.clock",),
    "jjq.hints": ("jjq.base.suggestions",),
    "jjq.objects": ("jjq.api.objects", "jjq.model"),
    "jjq.producer": ("jjq.api.producer",),
    "jjq.pubsub": ("jjq.api.pubsub",),
    "jjq.staging": ("jjq.api.stage",),
    "jjq.subscriber": ("jjq.api.subscriber",),
    "jjq.topic": ("jjq.api.topic",),
    "jjq.values": ("jjq.base.checks",),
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
