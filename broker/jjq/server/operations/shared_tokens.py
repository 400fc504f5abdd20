"""The tokens of a shared store. They are in its catalog, so that all brokers agree on them."""

import contextlib
import threading
import time
from collections.abc import Iterator

from jjq.errors import JjqError
from jjq.server.auth.tokens import Token, TokenFile
from jjq.server.operations.internals import StoredTokens, store_time_us
from jjq.store import Store

_REFRESH_S = 0.5


class SharedTokens(TokenFile):
    """Requests use a copy that a thread refreshes, so they neither query the database nor wait for it."""

    def __init__(self, store: Store) -> None:
        super().__init__(store.path, clock=lambda: self._offset_us + time.monotonic_ns() // 1000)
        self._store = store
        self._read_clock()
        self._name = store.location
        self._stored_tokens = StoredTokens(store)
        self._text = self._stored_tokens.read()
        self._thread: threading.Thread | None = None

    def _read_clock(self) -> None:
        """Measure the difference between the store's clock and the monotonic one.

        Tokens expire on the store's clock. Reading it can take a query, which a request must not wait for.
        """
        self._offset_us = store_time_us(self._store) - time.monotonic_ns() // 1000

    def signature(self) -> object:
        if self._thread is None:
            self._thread = threading.Thread(target=self._refresh, name="jjq-tokens", daemon=True)
            self._thread.start()
        return self._text

    def _refresh(self) -> None:
        while not self._stored_tokens.closed:
            time.sleep(_REFRESH_S)
            with contextlib.suppress(JjqError):  # the known tokens stay in force during an outage
                self._text = self._stored_tokens.read()
                self._read_clock()

    def tokens(self) -> list[Token]:
        return [] if self._text is None else self._parse(self._text)

    @contextlib.contextmanager
    def _edit_tokens(self) -> Iterator[dict[str, Token]]:
        with self._stored_tokens.edit() as (text, write):
            tokens = {token.name: token for token in ([] if text is None else self._parse(text))}
            yield tokens
            write(self._format(tokens))
        self._text = self._format(tokens)
