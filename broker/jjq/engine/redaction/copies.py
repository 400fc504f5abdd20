"""Finds the other topics that may have the values of a redacted record."""

from __future__ import annotations

from jjq.catalog.pipes import PipeCatalog
from jjq.engine.swaps import hidden_topics
from jjq.model import TopicRow, visible_name
from jjq.storage.context import Context


def find_copies(context: Context, topic: TopicRow) -> list[dict[str, str]]:
    """Follows pipes and channels in both directions, and from those topics onwards."""
    catalog, pipes = context.catalog, PipeCatalog(context.catalog.driver)
    names = catalog.topic_ids()
    links = [(channel.topic, channel.dead_letter, "dead_letters") for channel in catalog.channels()]
    for settings in (pipe.settings for pipe in pipes.all()):
        links += [
            (settings.source, settings.target, "table"),
            (settings.source, str(settings.dead_letter), "dead_letters"),
        ]
    for source, _, target in (key.partition(" ") for key in pipes.progress()):  # as left by deleted pipes
        if source in names and target in names:
            links.append((names[source], names[target], "table"))
            links.append((names[source], f"{names[target]}.dead", "dead_letters"))  # 0.7.0 recorded no source
    for key, value in catalog.driver.rows("letter_sources"):
        _, source, dead = key.split()
        if dead in names:  # the stored name stands in for a source that a correction has replaced
            links.append((visible_name(names.get(source, value.split()[0])), visible_name(names[dead]), "dead_letters"))
    links += [(target, source, "source") for source, target, _ in links]
    kinds, existing = {topic.name: ""}, set(names.values())
    while new := {to: kind for source, to, kind in links if source in kinds and to not in kinds and to in existing}:
        kinds |= new
    replaced = {visible_name(row.name) for row in hidden_topics.replaced(context, None)}
    found = [*kinds.items(), *((name, "replaced") for name in replaced.intersection(kinds))]
    return [{"topic": name, "kind": kind} for name, kind in sorted(found) if kind]
