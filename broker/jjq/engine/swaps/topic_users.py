"""Finds the consumers and pipes that keep a topic from being replaced or renamed."""

from collections.abc import Collection

from jjq.catalog.pipes import PipeRow
from jjq.catalog.rows import Driver, Statements
from jjq.errors import TopicInUse
from jjq.model import TopicRow, is_hidden
from jjq.storage.context import Context


def check_unused(context: Context, name: str, *, pipes: Collection[str] = ()) -> None:
    """Raises TopicInUse if the topic has subscribers, channels, groups, or pipes other than those with these IDs."""
    if (row := context.catalog.topic(name)) is not None:
        check_users(context.catalog.driver, row, pipes)


def check_users(
    reads: Statements | Driver,
    row: TopicRow,
    pipes: Collection[str],
    *,
    is_rename: bool = False,
    continues: bool = False,
) -> list[str]:
    """Raises TopicInUse if a consumer or pipe blocks a swap. Returns the subscribers that switch to the new topic.

    The pipes whose IDs are in `pipes` do not block it. With `continues`, the swap is a correction, which takes its
    consumers along and so is not blocked here.
    """
    if is_hidden(row.name):
        return []
    user_rows = reads.rows("topic_users", topic_id=row.id, name=row.name)
    switching_subscribers = [name for kind, name in user_rows if kind == "switching"]
    if continues:
        return switching_subscribers
    users = [f"{kind} {name!r}" for kind, name in user_rows if kind != "switching"]
    users += [f"subscriber {name!r}" for name in switching_subscribers if is_rename]
    for pipe in (PipeRow(*columns) for columns in reads.rows("pipes")):
        settings = pipe.settings
        if pipe.id not in pipes and row.name in (settings.source, settings.target, settings.dead_letter):
            users.append(f"pipe {pipe.name!r}")
    if users:
        raise TopicInUse(
            f"topic {row.name!r} cannot be replaced or renamed while it is used by {', '.join(users)}; write to a "
            f"topic with another name, or first delete {'them' if users[1:] else 'that'}, which loses the positions "
            "reached in the topic",
            topic=row.name,
            users=users,
        )
    return switching_subscribers
