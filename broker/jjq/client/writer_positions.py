"""The positions of the streaming writers of a store that a broker serves."""

from __future__ import annotations

from collections.abc import Sequence

from jjq.api.features import require
from jjq.api.writer_positions import Removal, SubscriberOwner
from jjq.client.session import ClientSession
from jjq.history.queries import ReadTopic


class RemoteWriterPositions:
    """Implements `WriterPositions`. An older broker knows no removals or owners."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    def accept(self, writer_id: str) -> None:
        require(self._session.current_features().writer_positions, "accept a writer's gap")
        self._session.connection.act("accept_writer", writer_id=writer_id)

    def rewind(self, writer_id: str, version: int) -> None:
        require(self._session.current_features().writer_positions, "rewind a writer")
        self._session.connection.act("rewind_writer", once=True, writer_id=writer_id, version=version)

    def removals(self, writer_id: str) -> list[Removal]:
        if not self._session.current_features().writer_positions:
            return []
        return [Removal(*fields) for fields in self._session.connection.ask("writer_removals", writer_id=writer_id)]

    def owners(self, subscribers: Sequence[str]) -> list[SubscriberOwner]:
        if not self._session.current_features().writer_positions:
            return []
        owners = []
        for writer, names, sources in self._session.connection.ask("subscriber_owners", subscribers=list(subscribers)):
            topics = [ReadTopic(name, topic_id, dict(offsets)) for name, topic_id, offsets in sources]
            owners.append(SubscriberOwner(writer, names, topics))
        return owners
