"""Flight actions on Kafka's consumer groups and transactions."""

from dataclasses import asdict
from typing import Any

from jjq.server.flight.actions import FlightCall, action
from jjq.server.operations import groups as operations


@action
def groups(call: FlightCall, topic: Any = None) -> list[dict[str, Any]]:
    return [asdict(info) for info in operations.list_groups(call.store, call.caller, topic)]


@action
def group(call: FlightCall, name: Any) -> dict[str, Any]:
    return asdict(operations.describe_group(call.store, call.caller, name))


@action
def reset_group(call: FlightCall, name: Any, start: Any, topic: Any = None, create: bool = False) -> dict[str, Any]:
    return asdict(operations.reset(call.store, call.caller, name, start, topic, create))


@action
def delete_group(call: FlightCall, name: Any, topic: Any = None) -> None:
    operations.delete(call.store, call.caller, name, topic)


@action
def abort_transaction(call: FlightCall, name: Any) -> bool:
    return operations.abort_transaction(call.store, call.caller, name)
