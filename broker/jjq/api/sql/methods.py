"""The method of `Store` that runs SQL."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jjq.api.backend import Backend
from jjq.api.data_loss import check_on_data_loss
from jjq.api.topic import Topic
from jjq.model import TopicOffsets


class SqlMethods(ABC):
    @abstractmethod
    def topic(self, name: str) -> Topic: ...

    @abstractmethod
    def offsets(
        self, names: Sequence[str] | None = None, *, matching: Callable[[str], bool] | None = None
    ) -> Mapping[str, TopicOffsets]: ...

    @abstractmethod
    def _open(self, write: bool = False) -> Backend: ...

    def sql(self, query: str, params: Any = None, *, on_data_loss: str = "error") -> Any:
        """A DuckDB relation for a query on topics. It runs in this process, and needs the `sql` extra.

        As in Spark's catalog, a keyed topic has its current rows, and `changes.NAME` its records. The relation reads each
        topic up to its end at the time of this call, while the store is open. `params` is a list for the placeholders
        `?`, or a dict for `$name`. `on_data_loss` is that of `Topic.read`. Raises TopicNotFound, and InvalidArgument for
        anything but one valid query.
        """
        from jjq.api.sql.query import Query

        return Query(self.topic, self.offsets, self._open().views, check_on_data_loss(on_data_loss)).bind(query, params)
