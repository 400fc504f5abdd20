"""What the subscriber of a Spark stream stores besides its cursors. This module does no I/O."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

from jjq.base.checks import check_int, short_repr
from jjq.errors import InvalidArgument
from jjq.history.stretches import StreamPosition, TopicPositions

type StreamKind = Literal["plain", "skipping", "feed"]  # what a stream does at a correction: stop, skip it or read it

_KINDS = ("plain", "skipping", "feed")


class StreamState(NamedTuple):
    """A swap moves the cursors to the new topic at once, so they cannot show that the stream has yet to get there.

    `position` does. The store keeps it only while it is in a replaced topic.
    """

    kind: StreamKind
    position: TopicPositions | None = None
    partitions: Sequence[int] | None = None  # with the option `assign`

    def without_position_in(self, topic_id: str) -> StreamState:
        """Drop the position if it is in that topic, where the cursors have it."""
        if self.position is not None and self.position.id == topic_id:
            return self._replace(position=None)
        return self

    def to_text(self) -> str:
        document = self._asdict()
        if self.position is not None:
            offsets = [[p, cursor.offset, cursor.lineage] for p, cursor in sorted(self.position.partitions.items())]
            document["position"] = {"id": self.position.id, "version": self.position.version, "offsets": offsets}
        return json.dumps(document)

    @classmethod
    def from_text(cls, text: str) -> StreamState:
        """Parse the output of `to_text`. Raises InvalidArgument for any other text, which a client may send."""
        try:
            document = json.loads(text)
            if document["kind"] not in _KINDS:
                raise ValueError(document["kind"])
            state = cls(document["kind"])
            if document["partitions"] is not None:
                state = state._replace(partitions=[check_int(p, "a partition") for p in document["partitions"]])
            if (position := document["position"]) is not None:
                state = state._replace(position=_parse_position(position))
        except ValueError, LookupError, TypeError, RecursionError:
            raise InvalidArgument(f"{short_repr(text)} is not the state of a stream") from None
        return state


def _parse_position(fields: Mapping[str, Any]) -> TopicPositions:
    topic_id = fields["id"]
    if not (isinstance(topic_id, str) and topic_id.isascii() and topic_id.isalnum()):
        raise ValueError(topic_id)
    partitions = {
        check_int(p, "a partition"): StreamPosition(check_int(offset, "an offset"), check_int(lineage, "a lineage"))
        for p, offset, lineage in fields["offsets"]
    }
    version = None if fields["version"] is None else check_int(fields["version"], "a version")
    return TopicPositions(topic_id, partitions, version=version)
