"""Flight actions for pipes."""

from typing import Any

from jjq.base.checks import check_bool
from jjq.server.flight.actions import FlightCall, action, check_object
from jjq.server.operations import pipes as operations


@action
def create_pipe(
    call: FlightCall, settings: Any, name: Any = None, start: Any = "earliest", exist_ok: Any = False
) -> dict[str, Any]:
    """Create a pipe. `settings` has its source, its target and the other arguments of `Store.create_pipe`."""
    options = check_object(settings, "settings")
    return operations.create_pipe(call.store, call.caller, options, name, start, check_bool(exist_ok, "exist_ok"))


@action
def pipes(call: FlightCall) -> list[dict[str, Any]]:
    return operations.list_pipes(call.store, call.caller)


@action
def pause_pipe(call: FlightCall, name: Any, paused: Any, skip: Any = False) -> None:
    """Pause or resume a pipe."""
    operations.find_pipe(call.store, call.caller, name, "pipe.pause" if check_bool(paused, "paused") else "pipe.resume")
    if paused:
        call.store.pause_pipe(name)
    else:
        call.store.resume_pipe(name, skip=skip)


@action
def delete_pipe(call: FlightCall, name: Any) -> None:
    operations.find_pipe(call.store, call.caller, name, "pipe.delete")
    call.store.delete_pipe(name)


@action
def alter_pipe(call: FlightCall, name: Any, settings: Any) -> dict[str, Any]:
    return operations.alter_pipe(call.store, call.caller, name, check_object(settings, "settings"))


@action
def rebuild_pipe(call: FlightCall, name: Any, settings: Any, accept_loss: Any = False) -> None:
    """Start a rebuild. The action `pipes` shows its progress."""
    changes = check_object(settings, "settings")
    operations.rebuild_pipe(call.store, call.caller, name, changes, check_bool(accept_loss, "accept_loss"))


@action
def cancel_rebuild(call: FlightCall, name: Any) -> None:
    operations.find_pipe(call.store, call.caller, name, "pipe.cancel_rebuild")
    call.store.cancel_rebuild(name)
