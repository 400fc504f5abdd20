"""The Flight protocol as a plain Arrow Flight client sees it."""

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import flight

from tests.compat.harness import broker
from tests.compat.probes.library import plain


@contextlib.contextmanager
def connected(directory: Path) -> Iterator[flight.FlightClient]:
    with (
        broker(directory / "store", "--no-http") as addresses,
        flight.connect(addresses["flight"].replace("jjq:", "grpc:")) as client,
    ):
        yield client


def actions(directory: Path) -> dict[str, Any]:
    """ListActions gives the arguments of each action in parentheses, before its description."""
    with connected(directory) as client:
        return {
            action.type: dict.fromkeys(re.findall(r"\w+", action.description.partition(")")[0]), True)
            for action in client.list_actions()
        }


def call(client: flight.FlightClient, action: str, **arguments: Any) -> Any:
    try:
        (result,) = client.do_action(flight.Action(action, json.dumps(arguments).encode()))
    except flight.FlightError as error:
        return {"failed": json.loads(error.extra_info)}
    return json.loads(result.body.to_pybytes().partition(b"\0")[0])


def observe(directory: Path) -> dict[str, Any]:
    with connected(directory) as client:
        found = {"hello": call(client, "hello"), "ping": call(client, "ping")}
        topic = found["create_topic"] = call(client, "create_topic", name="log")
        table = pa.table({"value": [b"a", b"b"]})
        path = flight.FlightDescriptor.for_path("log")
        writer, replies = client.do_put(path, table.schema)
        with writer:
            writer.write_table(table)
            found["DoPut"] = json.loads(replies.read().to_pybytes())
        command = flight.FlightDescriptor.for_command(json.dumps({"topic": "log", "start": 1}))
        for name, descriptor in {"path": path, "command": command}.items():
            ticket = client.get_flight_info(descriptor).endpoints[0].ticket
            found[f"DoGet by {name}"] = plain(client.do_get(ticket).to_reader())
        found["ListFlights"] = [plain([each.descriptor.path, each.total_records]) for each in client.list_flights()]
        found["offsets"] = call(client, "offsets", topic_id=topic["id"])
        found["missing topic"] = call(client, "topic", name="missing")
        found["unknown action"] = call(client, "unknown")
    return found
