"""Lists the copies that a vacuum leaves downstream, with the commands that erase the rows there."""

import shlex

from jjq.api.jobs import HIDDEN_NAME, MaySee
from jjq.engine.jobs.flows import Flows, in_flow_order
from jjq.reports import VacuumCopy
from jjq.storage.context import Context


def find_downstream_copies(context: Context, name: str, hours: float | None, may_see: MaySee) -> list[VacuumCopy]:
    """Returns each topic after those that feed it, and each export after its topic.

    The commands keep the same period as this vacuum or, without `hours`, that of each copy.
    """
    flows = Flows(context)
    topic_flows = [*flows.of_consumers(), *flows.of_queries()]
    kinds = flows.follow(name, topic_flows)
    exports = sorted(flows.exports())
    copies = []
    for topic in [name, *in_flow_order(kinds, topic_flows)]:
        if topic != name:
            is_visible = may_see([name], [topic])
            copies.append(_topic_copy(topic, kinds[topic], hours) if is_visible else _hidden_copy(kinds[topic]))
        for location in (location for exported_topic, location in exports if exported_topic == topic):
            is_visible = may_see([topic], [])
            copies.append(_export_copy(topic, location, hours) if is_visible else _hidden_copy("delta_export"))
    return copies


def _topic_copy(topic: str, kind: str, hours: float | None) -> VacuumCopy:
    period = [] if hours is None else ["--hours", f"{hours:.15g}"]
    return {
        "topic": topic,
        "kind": kind,
        "location": None,
        "command": _command(["topic", "vacuum"], [topic], period),
        # The store cannot know whether a job applies the deletes that it reads.
        "delete_command": _command(["topic", "delete-rows"], [topic], ["--where", "CONDITION"]),
    }


def _export_copy(topic: str, location: str, hours: float | None) -> VacuumCopy:
    period = [] if hours is None else ["--vacuum-hours", str(int(hours))]
    return {
        "topic": topic,
        "kind": "delta_export",
        "location": location,
        "command": _command(["export"], [topic, location], ["--format", "delta", *period]),
        "delete_command": None,
    }


def _command(words: list[str], arguments: list[str], options: list[str]) -> str:
    if any(argument.startswith("-") for argument in arguments):  # it would be taken for an option
        return shlex.join(["jjq", *words, *options, "--", *arguments])
    return shlex.join(["jjq", *words, *arguments, *options])


def _hidden_copy(kind: str) -> VacuumCopy:
    """The entry stays, so that the caller does not take the list for complete."""
    return {"topic": HIDDEN_NAME, "kind": kind, "location": None, "command": None, "delete_command": None}
