"""Public names, signatures, errors, loggers and pickles."""

import base64
import contextlib
import dataclasses
import importlib
import inspect
import io
import logging
import pickle
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jjq
from tests.compat.harness import LATEST, broker
from tests.compat.probes.library import TABLE, plain

MODULE_NAMES = {
    "jjq.cli": "main",
    "jjq.config": "TopicConfig",
    "jjq.migration": "migrate upgrade",
    "jjq.model": "check_name PositionRange",
    "jjq.recovery": "backup repair restore restore_backup verify",
    "jjq.reports": "LostRange MaintenanceReport Problem RepairReport VerifyReport",
    "jjq_command": "main",
    "pyspark_jjq": "DefaultSource Table decode lookup register register_catalog write_batches",
    "pyspark_jjq.testing": "topics Topics",
}
# Programs do not call these constructors. Spark defines the data source's.
NOT_CONSTRUCTED = ("pyspark_jjq:DefaultSource", "pyspark_jjq:Table", "jjq:Delivery", "jjq:TopicReader")
# Members whose signatures use these types are not pinned.
INTERNAL_TYPES = re.compile(r"\b(Append|Batch|Facts|Lease|Listener|LogReader|Segment|\w+Row)\b")
PUBLIC_VALUES = (str, int, float, tuple, Path, jjq.Store, jjq.Topic, jjq.config.TopicConfig)
PROTOCOL_METHODS = {"__enter__", "__exit__", "__iter__", "__len__", "__getitem__"}


def parameters(function: Any) -> dict[str, Any]:
    """The calling convention. A default that is not a literal is recorded as "..."."""
    found: dict[str, Any] = {"positional": [], "keywords": [], "defaults": {}}
    for each in inspect.signature(function).parameters.values():
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            found["positional"].append(each.name)
        if each.kind in (each.KEYWORD_ONLY, each.POSITIONAL_OR_KEYWORD):
            found["keywords"].append(each.name)
        if each.kind is each.VAR_POSITIONAL:
            found["positional"].append("*")
        if each.default is not each.empty:
            literal = type(each.default) in (type(None), bool, int, float, str, tuple)
            found["defaults"][each.name] = repr(each.default) if literal else "..."
    return found


def is_internal(function: Any) -> bool:
    return bool(INTERNAL_TYPES.search(str(getattr(function, "__annotations__", ""))))


def public_members(subject: Any) -> dict[str, Any]:
    """Maps the members of a class or an object to their parameters, or to None where only the name is pinned."""
    kind = subject if inspect.isclass(subject) else type(subject)
    # Members that only a remote subclass declares are not public.
    bases = [each for each in kind.__mro__ if "jjq" in each.__module__ and ".client" not in each.__module__]
    fields = {name: each for base in bases for name, each in inspect.get_annotations(base).items()}
    declared = {name for base in bases for name in vars(base)}
    found: dict[str, Any] = dict.fromkeys(sorted(declared & PROTOCOL_METHODS))
    for name in dir(subject):
        if name.startswith("_") or INTERNAL_TYPES.search(str(fields.get(name))):
            continue
        member = getattr(bases[0], name, None)
        if is_internal(getattr(member, "fget", member)):
            continue
        if subject is not kind and not hasattr(subject, name):  # such as the files of a remote store
            continue
        if name in declared:
            found[name] = parameters(getattr(subject, name)) if inspect.isroutine(member) else None
        elif subject is not kind and isinstance(getattr(subject, "__dict__", {}).get(name), PUBLIC_VALUES):
            found[name] = None
    return found


def names(_: Path) -> dict[str, Any]:
    paths = [f"jjq:{name}" for name in jjq.__all__]
    paths += [f"{module}:{name}" for module, listed in MODULE_NAMES.items() for name in listed.split()]
    paths += [f"jjq.model:{name}" for name in jjq.__all__ if getattr(jjq, name).__module__ == "jjq.model"]
    found, first_paths = {}, {}
    for path in paths:
        subject = pkgutil.resolve_name(path)
        entry = found[path] = {}
        if first_paths.setdefault(subject, path) != path:
            entry["same_as"] = first_paths[subject]
            continue
        if not is_internal(subject.__init__) and path not in NOT_CONSTRUCTED:
            entry["parameters"] = parameters(subject)
        if inspect.isclass(subject):
            entry["members"] = public_members(subject)
        if hasattr(subject, "_fields"):
            entry["tuple_fields"] = subject._fields
    return found


@contextlib.contextmanager
def live_objects(directory: Path, backend: str) -> Iterator[dict[str, Any]]:
    """Yields one object of each class that a store returns, by the path of that class."""
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        if backend == "remote":
            store = enter(jjq.connect(enter(broker(directory / backend, "--no-http"))["flight"]))
        else:
            store = enter(jjq.open(directory / backend, maintenance=False))
        topic = store.create_topic("log")
        positions = topic.push_many([b"a", b"b"], keys=[b"k", None])
        topic.push_file(io.BytesIO(b"content"))
        channel = enter(store.channel("log", "workers", create=True))
        subscriber = enter(store.create_subscriber("log", "reader"))
        producer, stage = enter(store.producer()), enter(store.stage())
        stage.write(store.create_topic("typed", schema=TABLE.schema), TABLE)
        staged = stage.finish()
        yield {
            "jjq:Store": store,
            "jjq:Topic": topic,
            "jjq:Subscriber": subscriber,
            "jjq:Channel": channel,
            "jjq:Delivery": channel.receive()[0],
            "jjq:ChannelCounts": channel.counts(),
            "jjq:ConsumerInfo": channel.consumers()[0],
            "jjq:Commit": store.commit(staged, "writer", 1),
            "jjq:PartitionLag": subscriber.lag()[0],
            "jjq:PartitionOffsets": topic.offsets()[0],
            "jjq:Position": positions[0],
            "jjq:Positions": positions,
            "jjq:Record": subscriber.peek(),
            "jjq:SegmentInfo": topic.segments()[0],
            "jjq:Slice": store.topic("typed").plan(0, 0, 2)[0],
            "jjq:StagedFile": staged[0],
            "jjq:TopicOffsets": store.offsets()["log"],
            "jjq:WriterInfo": store.writers()[0],
            "jjq.config:TopicConfig": topic.config,
            "jjq:ObjectInfo": store.list_objects()[0],
            "jjq.reports:MaintenanceReport": store.maintain(),
            "jjq.reports:VerifyReport": store.verify(),
            "jjq:Stage": stage,
            "jjq:PubSub": enter(contextlib.closing(store.pubsub())),
            "jjq:Producer": producer,
            "jjq:PushFuture": producer.push("log", b"c"),
        }


def members(directory: Path) -> dict[str, Any]:
    found = {}
    for backend in ("embedded", "remote"):
        with live_objects(directory, backend) as objects:
            for path, subject in objects.items():
                found[f"{backend} {path}"] = {
                    "is_instance": isinstance(subject, pkgutil.resolve_name(path)),
                    "members": public_members(subject),
                }
    return found


def errors(_: Path) -> dict[str, Any]:
    return {
        name: {
            "code": kind.code,
            "retryable": kind("text").retryable,
            "bases": {base.__name__: base.__module__ for base in kind.__mro__[:-3]},
        }
        for name, kind in inspect.getmembers(jjq.errors, inspect.isclass)
        if issubclass(kind, jjq.JjqError)
    }


def loggers(_: Path) -> dict[str, bool]:
    """The loggers that exist after importing every module whose optional dependencies are installed."""
    for package in ("jjq", "pyspark_jjq"):
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not module.name.endswith("__main__"):
                with contextlib.suppress(ImportError):
                    importlib.import_module(module.name)
    known = sorted(logging.root.manager.loggerDict.items())
    return {name: True for name, each in known if name.startswith("jjq.") and isinstance(each, logging.Logger)}


def state(value: Any) -> Any:
    return [value.message, value.details] if isinstance(value, jjq.JjqError) else plain(value)


def examples() -> dict[str, Any]:
    """A value of each picklable class that `live_objects` and `pickles` lack."""
    topic_id, places = "0123456789ab", ((7, 0), (8, 3))
    member = jjq.GroupMember("member", "instance", "client", "192.0.2.1", ["log"], {"log": [0, 1]})
    partition = jjq.GroupPartition("log", 1, 2, 9, 6, 1, "member")
    progress = "pipe", "log", "table", "stopped", "problem", 1, 2, 3, {0: 4}
    settings = "json", None, ("id",), "stop", "dead", "ms", "UTC", 5
    values = [
        member,
        partition,
        jjq.GroupInfo("group", "stable", 5, ["log", "bad"], [member], [partition], ["bad"], "consumer"),
        jjq.PipeInfo(*progress, *settings, 6, 7, 8, {"state": "running"}, {"before": {"rows": 9}}),
        jjq.PositionRange(1, 2, 3, 4),
        jjq.ReadPoint(topic_id, "log", places, 4, removed=5, redacted_at=6),
        jjq.Version(1, 2, "delete", 3, 4, "writer", True, topic_id, places),
        jjq.DeltaExport("log", "s3://lake/log", 1, "append", 2, 0.5, 3, 1.5),
    ]
    if hasattr(jjq, "VacuumReport"):  # the last release lacks it
        values.append(jjq.VacuumReport("log", 1.5, [], ["query 'job'"]))
    return {f"jjq:{type(value).__name__}": value for value in values}


def pickles(directory: Path) -> dict[str, Any]:
    with live_objects(directory, "embedded") as objects:
        modules = ("jjq.model", "jjq.config")
        values = {path: each for path, each in objects.items() if type(each).__module__ in modules}
    values["jjq:SegmentInfo"] = dataclasses.replace(values["jjq:SegmentInfo"], path="segment.arrows")
    values["jjq:BrokerInfo"] = jjq.BrokerInfo("id", "jjq://a:1", "http://a:2", "nsq://a:3", str(LATEST), 4, 5, 6)
    values["jjq:LostRange"] = jjq.LostRange("log", 0, 1, 2, "segment.arrows")
    values["jjq:Problem"] = jjq.Problem("missing", "message", "advice", topic="log")
    values["jjq:MaintenanceReport"] = jjq.MaintenanceReport(rolled=1)
    values["jjq:RepairReport"] = jjq.RepairReport("store", lost=[values["jjq:LostRange"]])
    values["jjq:VerifyReport"] = jjq.VerifyReport("store", [values["jjq:Problem"]])
    values |= examples()
    values |= {f"jjq.errors:{name}": getattr(jjq.errors, name)("text", topic="log") for name in errors(directory)}
    assert str(directory).encode() not in pickle.dumps(values)
    return {
        path: {"pickle": base64.b64encode(pickle.dumps(value)).decode(), "state": state(value)}
        for path, value in values.items()
    }
