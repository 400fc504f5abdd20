"""Authorized access to large objects."""

from typing import IO

from jjq.access import objects
from jjq.model import Record
from jjq.server.auth.guard import PERMISSION_FOR, Caller
from jjq.server.operations.internals import internals
from jjq.store import Store


def open_object(store: Store, caller: Caller, reference: Record | str) -> tuple[str, IO[bytes]]:
    """Return an object's digest and its verified content."""
    digest = objects.digest_of(reference)
    check_readable(store, caller, digest)
    return digest, store.open_object(reference)


def check_readable(store: Store, caller: Caller, digest: str) -> None:
    """Require read access to a topic that the object was uploaded to. Any writer can forge a reference header."""
    permission = PERMISSION_FOR["read"]
    names = {topic.id: topic.name for topic in store.topics()}
    if not any(
        caller.can(permission, names[topic]) for topic in internals(store).object_topics(digest) if topic in names
    ):
        caller.require(permission, None)  # only a caller who can read every topic learns that the object is missing
