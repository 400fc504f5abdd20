"""Finds where pipes, channels, Spark queries and exports have copied the records of a topic."""

from collections.abc import Iterable
from typing import NamedTuple

from jjq.catalog.job_list import JobListCatalog
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.writers import described_writers
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.model import visible_name
from jjq.storage.context import Context


class Flow(NamedTuple):
    """Records of the topic `source` have been copied to the topic `target`. `kind` says what the target is to it."""

    source: str
    target: str
    kind: str


class Flows:
    """A store's flows. Deleted pipes and retired jobs are included, because the rows that they wrote remain."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._tables = TopicListing(context)
        self._names = context.catalog.topic_names_by_id()
        self._names_by_earlier_id: dict[str, str | None] = {}

    def of_consumers(self) -> list[Flow]:
        """Returns the flows of pipes and channels."""
        names = self._names
        pipes = PipeCatalog(self._catalog.driver)
        flows = [Flow(channel.topic, channel.dead_letter, "dead_letters") for channel in self._catalog.channels()]
        for settings in (pipe.settings for pipe in pipes.all()):
            flows.append(Flow(settings.source, settings.target, "table"))
            flows.append(Flow(settings.source, str(settings.dead_letter), "dead_letters"))
        for source, target in self._routes_of_deleted_pipes(pipes):
            flows.append(Flow(source, target, "table"))
            # Release 0.7.0 did not record where dead letters came from, so assume the default name.
            flows.append(Flow(source, f"{target}.dead", "dead_letters"))
        for key, value in self._catalog.driver.rows("letter_sources"):
            _, source, dead_letter_id = key.split()
            if dead_letter_id in names:
                source_name = names.get(source, value.split()[0])  # a correction may have replaced the source
                flows.append(Flow(visible_name(source_name), visible_name(names[dead_letter_id]), "dead_letters"))
        return flows

    def _routes_of_deleted_pipes(self, pipes: PipeCatalog) -> list[tuple[str, str]]:
        """Returns the current names of their sources and targets, which may have been corrected or replaced since."""
        routes = []
        # A deleted pipe leaves its progress under "SOURCE_ID TARGET_ID", which a replacement inherits with a ">".
        for source_id, _, target_id in (key.replace(">", " ").partition(" ") for key in pipes.progress()):
            if target_id and (target := self._find_name(target_id)) and (source := self._find_name(source_id)):
                routes.append((source, target))
        return routes

    def _find_name(self, topic_id: str) -> str | None:
        """Returns the name of the table that has had a topic, even if that topic was erased."""
        if topic_id not in self._names_by_earlier_id:
            tables = self._tables
            names = ["", *(row.name for row in tables.visible_topics() if row.id != row.table_id)]
            rows = (tables.find_current(topic_id, name) for name in names)
            self._names_by_earlier_id[topic_id] = next((row.name for row in rows if row is not None), None)
        return self._names_by_earlier_id[topic_id]

    def of_queries(self) -> list[Flow]:
        """Returns the flows from each Spark query's sources to its targets, and from both to its dead-letter topic."""
        tables = self._tables
        links = []
        for writer in described_writers(self._catalog.driver):
            query = writer.query
            if query is None:
                continue
            sources = [tables.find_current(source.id, source.name) for source in query.sources]
            targets = [tables.find_current(target.origin) for target in query.targets]
            links += [(source, target, "query_target") for source in sources for target in targets]
            if query.dead_letter is not None:
                dead_letter = tables.find_current(query.dead_letter.origin)
                links += [(row, dead_letter, "dead_letters") for row in sources + targets]
        return [Flow(source.name, target.name, kind) for source, target, kind in links if source and target]

    def follow(self, name: str, flows: Iterable[Flow]) -> dict[str, str]:
        """Returns the kind of each other existing topic that the flows lead to from a topic, nearest first."""
        topic_names = set(self._names.values())
        usable_flows = [flow for flow in flows if flow.target in topic_names]
        kinds = {name: ""}
        while new_kinds := {
            flow.target: flow.kind for flow in usable_flows if flow.source in kinds and flow.target not in kinds
        }:
            kinds |= new_kinds
        del kinds[name]
        return kinds

    def exports(self) -> list[tuple[str, str]]:
        """Returns the topic and location of each Delta export."""
        records = JobListCatalog(self._catalog.driver).entries().exports
        rows = [self._tables.find_current(record.origin) for record in records]
        return [(row.name, record.location) for row, record in zip(rows, records, strict=True) if row is not None]


def in_flow_order(names: Iterable[str], flows: Iterable[Flow]) -> list[str]:
    """Sorts topics so that each follows those that flow into it. Ties and cycles keep the order of `names`."""
    sources_by_name: dict[str, set[str]] = {name: set() for name in names}
    for flow in flows:
        if flow.target in sources_by_name and flow.source != flow.target:
            sources_by_name[flow.target].add(flow.source)
    ordered_names = []
    while sources_by_name:
        ready_names = (name for name, sources in sources_by_name.items() if sources_by_name.keys().isdisjoint(sources))
        name = next(ready_names, next(iter(sources_by_name)))
        ordered_names.append(name)
        del sources_by_name[name]
    return ordered_names
