"""Finds the other topics and the exports that may have the values of a redacted record."""

from collections.abc import Collection

from jjq.engine.jobs.flows import Flow, Flows
from jjq.engine.redaction.selection import is_redactable
from jjq.engine.swaps import hidden_topics
from jjq.model import TopicRow, visible_name
from jjq.storage.context import Context


def find_copies(context: Context, topic: TopicRow, redacted_names: Collection[str]) -> list[dict[str, str]]:
    """Returns the topics and Delta exports that may hold copies of a topic's values, each with its kind.

    The search is transitive. It follows pipes and channels in both directions, and Spark queries from source to target.
    `redacted_names` has the dead-letter topics in which the redaction has covered all that the channels wrote.
    """
    flows = Flows(context)
    consumer_flows = flows.of_consumers()
    query_flows = flows.of_queries()
    written_names = {flow.target for flow in consumer_flows if flow.kind == "table"}
    written_names.update(flow.target for flow in query_flows)
    covered_names = set(redacted_names) - written_names
    reverse_flows = [
        Flow(flow.target, flow.source, "source") for flow in consumer_flows if flow.target not in covered_names
    ]
    kinds = flows.follow(topic.name, [*consumer_flows, *reverse_flows, *query_flows])
    linked_topics = [(name, kind) for name, kind in kinds.items() if name not in covered_names]
    # The redaction of a listed topic covers its replaced topics, but a delete by key does not.
    replaced_rows = [row for row in hidden_topics.find_replaced(context, None) if not is_redactable(row)]
    replaced_names = {visible_name(row.name) for row in replaced_rows} - covered_names
    linked_topics += [(name, "replaced") for name in replaced_names.intersection(kinds)]
    copies = [{"topic": name, "kind": kind} for name, kind in sorted(linked_topics)]
    for name, location in flows.exports():
        if name == topic.name or name in kinds:
            copies.append({"topic": name, "kind": "delta_export", "location": location})
    return copies
