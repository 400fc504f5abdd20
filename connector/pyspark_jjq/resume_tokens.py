"""How a source with resumeWriter tells the sink where a new query has started.

Spark does not log a query's initial offsets. So the end of the first micro-batch has `"resume":{"writer":…,"store":…,
"start":…}`. The sink finds that in the offset log, and a repeat of the micro-batch takes its start from it.

Every end of a source with resumeWriter or subscriber also has `"job":{"writer":…,"store":…,"subscribers":[…]}`, because
Spark does not give a sink the options of its sources.
"""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from jjq.history.queries import topics_in

RESUME = "resume"
JOB = "job"
_POSITION_KEYS = ("v", "topics", "backlog", "unselected", "pattern", "assigned", "feed")


class ResumeToken(NamedTuple):
    """Says where a new query has started.

    `start` is one of the writer's source offsets, or None if it had no commit. `store` is the ID of the source's store.
    """

    writer: str
    store: str
    start: str | None

    @classmethod
    def of(cls, offsets: Mapping[str, Any]) -> ResumeToken | None:
        """Return the token in a source's offsets, if they have one. Raises InvalidArgument."""
        if RESUME not in offsets:
            return None
        fields = offsets[RESUME]
        try:
            return cls(fields["writer"], fields["store"], fields["start"])
        except KeyError, TypeError:
            raise InvalidArgument(
                f"the checkpoint's offsets have an invalid start: {short_repr(fields)}; use a new checkpoint"
            ) from None

    def added_to(self, offsets: Mapping[str, Any]) -> dict[str, Any]:
        return {**offsets, RESUME: self._asdict()}


class JobOptions(NamedTuple):
    """A source's resumeWriter, the ID of its store, and the subscribers that it moves."""

    writer: str | None
    store: str
    subscribers: list[str]

    def added_to(self, offsets: Mapping[str, Any]) -> dict[str, Any]:
        return {**offsets, JOB: self._asdict()}


def job_options_in(log_line: str) -> JobOptions | None:
    """Return the options in a line of the offset log. A line of release 0.13.0 has at most a resume token."""
    if topics_in(log_line) is None:
        return None
    offsets = json.loads(log_line)
    options = offsets.get(JOB) or offsets.get(RESUME)
    if options is None:
        return None
    return JobOptions(options["writer"], options["store"], options.get("subscribers", []))


def resume_token_in(log_line: str) -> ResumeToken | None:
    """Return the resume token in a line of the offset log, which may belong to any kind of source."""
    if f'"{RESUME}"' not in log_line or topics_in(log_line) is None:
        return None
    return ResumeToken.of(json.loads(log_line))


def start_position_in(log_line: str) -> str | None:
    """Return the position at which a first micro-batch began, or None if its line in the offset log does not say."""
    if topics_in(log_line) is None:
        return None
    offsets = json.loads(log_line)
    start_topics = offsets.get("since") or (offsets.get("initial") or {}).get("topics", {})
    if start_topics.keys() != offsets["topics"].keys() or "backlog" in offsets:
        return None
    return position_in(json.dumps({**offsets, "topics": start_topics, "since": start_topics}))


def position_in(log_line: str) -> str:
    """Return a line of Spark's offset log, reduced to the fields that describe the source's position.

    The other fields are needed only to repeat the micro-batch. The line of a source other than jjq is unchanged.
    """
    if topics_in(log_line) is None:
        return log_line
    offsets = json.loads(log_line)
    position = {key: offsets[key] for key in _POSITION_KEYS if key in offsets}
    # A change feed must still know of which topics it has read nothing.
    unread_topics = {
        name: start for name, start in offsets.get("since", {}).items() if offsets["topics"].get(name) == start
    }
    if unread_topics:
        position["since"] = unread_topics
    return json.dumps(position, separators=(",", ":"))
