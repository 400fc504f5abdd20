"""The positions of the streaming writers of a store that a broker serves."""

from collections.abc import Sequence
from typing import Any

from jjq.api.writer_positions import Removal, SubscriberOwner, TableQuery
from jjq.client.session import ClientSession
from jjq.history.queries import ReadTopic


class RemoteWriterPositions:
    """Implements `WriterPositions`."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    def accept(self, writer_id: str) -> None:
        self._session.connection.act("accept_writer", writer_id=writer_id)

    def rewind(self, writer_id: str, version: int) -> None:
        self._session.connection.act("rewind_writer", once=True, writer_id=writer_id, version=version)

    def removals(self, writer_id: str) -> list[Removal]:
        return [Removal(*fields) for fields in self._session.connection.ask("writer_removals", writer_id=writer_id)]

    def owners(self, subscribers: Sequence[str], query_id: str | None = None) -> list[SubscriberOwner]:
        owners = self._session.connection.ask("subscriber_owners", subscribers=list(subscribers), query_id=query_id)
        return [SubscriberOwner(writer, names, _decode_sources(sources)) for writer, names, sources in owners]

    def table_queries(self, topic_id: str) -> list[TableQuery]:
        queries = []
        for fields in self._session.connection.ask("table_queries", topic_id=topic_id):
            if fields["sources"] is not None:
                fields["sources"] = _decode_sources(fields["sources"])
            queries.append(TableQuery(**fields))
        return queries


def _decode_sources(sources: Sequence[Any]) -> list[ReadTopic]:
    return [ReadTopic(name, topic_id, dict(offsets)) for name, topic_id, offsets in sources]
