"""Stores views in the meta table, where older versions ignore them."""

import json
from typing import Any

from jjq.base.checks import short_repr
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements, transaction
from jjq.errors import InvalidArgument, InvalidName, TopicNotFound
from jjq.model import check_name, is_hidden


def _view_key(name: str) -> str:
    return Meta.VIEW.key(check_name(name, "topic"))


def is_view(reads: Statements | Driver, name: str) -> bool:
    return not is_hidden(name) and reads.row("meta", key=Meta.VIEW.key(name)) is not None


def check_no_view(reads: Statements | Driver, name: str) -> None:
    """Raises InvalidName if a view has this name.

    The error is not TopicExists, after which clients look for the topic until they find it.
    """
    if is_view(reads, name):
        raise InvalidName(f"{name!r} is a view; choose another name for the topic, or run DROP VIEW in Spark SQL")


class ViewCatalog:
    """Implements `Views`."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def names(self) -> list[str]:
        return [name for (name,) in self._driver.rows("view_names")]

    def get(self, name: str) -> dict[str, Any] | None:
        row = self._driver.row("meta", key=_view_key(name))
        return None if row is None else dict(json.loads(row[0]))

    @transaction
    def put(self, name: str, definition: dict[str, Any], mode: str) -> bool:
        """Stores a view. Returns False, without changes, if a topic has the name or `mode` forbids the write.

        The mode "create" forbids replacing a view, and "replace" forbids creating one.
        """
        if mode not in ("create", "replace", "create_or_replace"):
            raise InvalidArgument(f"mode must be 'create', 'replace' or 'create_or_replace', not {short_repr(mode)}")
        try:
            text = json.dumps({**definition})
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"a view's definition must be a JSON object: {error}") from None
        key = _view_key(name)
        with self._driver.write(durable=True) as tx:
            is_refused = tx.row("topic_by_name", name=name) or mode == ("create" if is_view(tx, name) else "replace")
            if is_refused:
                return False
            tx.run("set_meta", key=key, value=text)
            return True

    @transaction
    def rename(self, name: str, new_name: str) -> bool:
        old_key = _view_key(name)
        new_key = _view_key(new_name)
        with self._driver.write(durable=True) as tx:
            if (row := tx.row("meta", key=old_key)) is None:
                raise TopicNotFound(f"there is no view {name!r}")
            if tx.row("topic_by_name", name=new_name) or is_view(tx, new_name):
                return False
            tx.run("set_meta", key=new_key, value=row[0])
            tx.run("drop_meta", key=old_key)
            return True

    @transaction
    def delete(self, name: str) -> bool:
        with self._driver.write(durable=True) as tx:
            return tx.run("drop_meta", key=_view_key(name)) > 0
