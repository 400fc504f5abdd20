"""Finds the other topics and the exports that may have the values of a redacted record."""

from collections.abc import Collection

from jjq.catalog.job_list import JobListCatalog
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.writers import described_writers
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.engine.redaction.selection import is_redactable
from jjq.engine.swaps import hidden_topics
from jjq.model import TopicRow, visible_name
from jjq.storage.context import Context


def find_copies(context: Context, topic: TopicRow, redacted_names: Collection[str]) -> list[dict[str, str]]:
    """Returns the topics and Delta exports that may hold copies of a topic's values, each with its kind.

    The search is transitive. It follows pipes and channels in both directions, and Spark queries from source to target.
    `redacted_names` has the dead-letter topics in which the redaction has covered all that the channels wrote.
    """
    catalog = context.catalog
    pipes = PipeCatalog(context.catalog.driver)
    names = catalog.topic_names_by_id()
    links = [(channel.topic, channel.dead_letter, "dead_letters") for channel in catalog.channels()]
    for settings in (pipe.settings for pipe in pipes.all()):
        links += [
            (settings.source, settings.target, "table"),
            (settings.source, str(settings.dead_letter), "dead_letters"),
        ]
    # A deleted pipe leaves its progress under the key "SOURCE_ID TARGET_ID".
    for source, _, target in (key.partition(" ") for key in pipes.progress()):
        if source in names and target in names:
            links.append((names[source], names[target], "table"))
            # Release 0.7.0 did not record where dead letters came from, so assume the default name.
            links.append((names[source], f"{names[target]}.dead", "dead_letters"))
    for key, value in catalog.driver.rows("letter_sources"):
        _, source, dead_letter_id = key.split()
        if dead_letter_id in names:  # the stored name stands in for a source that a correction has replaced
            links.append(
                (visible_name(names.get(source, value.split()[0])), visible_name(names[dead_letter_id]), "dead_letters")
            )
    tables = TopicListing(context)
    query_links = _query_links(context, tables)
    written_names = {target for _, target, kind in links if kind == "table"}.union(link[1] for link in query_links)
    covered_names = set(redacted_names) - written_names
    links += [(target, source, "source") for source, target, _ in links if target not in covered_names]
    links += query_links
    kinds = {topic.name: ""}
    topic_names = set(names.values())
    while new_kinds := {
        target: kind
        for source, target, kind in links
        if source in kinds and target not in kinds and target in topic_names
    }:
        kinds |= new_kinds
    linked_topics = [(name, kind) for name, kind in kinds.items() if name not in covered_names]
    # The redaction of a listed topic covers its replaced topics, but a delete by key does not.
    replaced_rows = [row for row in hidden_topics.find_replaced(context, None) if not is_redactable(row)]
    replaced_names = {visible_name(row.name) for row in replaced_rows} - {topic.name} - covered_names
    linked_topics += [(name, "replaced") for name in replaced_names.intersection(kinds)]
    copies = [{"topic": name, "kind": kind} for name, kind in sorted(linked_topics) if kind]
    for export in JobListCatalog(catalog.driver).entries().exports:
        row = tables.find_current(export.origin)
        if row is not None and row.name in kinds:
            copies.append({"topic": row.name, "kind": "delta_export", "location": export.location})
    return copies


def _query_links(context: Context, tables: TopicListing) -> list[tuple[str, str, str]]:
    """Returns (from, to, kind) links from each Spark query's sources to its targets and dead-letter topic.

    Targets link to the dead-letter topic too. Retired queries are included, because the rows that they wrote remain.
    """
    links = []
    for writer in described_writers(context.catalog.driver):
        query = writer.query
        if query is None:
            continue
        sources = [tables.find_current(source.id, source.name) for source in query.sources]
        targets = [tables.find_current(target.origin) for target in query.targets]
        links += [(source, target, "query_target") for source in sources for target in targets]
        if query.dead_letter is not None:
            dead_letter = tables.find_current(query.dead_letter.origin)
            links += [(row, dead_letter, "dead_letters") for row in sources + targets]
    return [(source.name, target.name, kind) for source, target, kind in links if source and target]
