"""The kinds of token, what each may do, and a broker to try them on."""

import contextlib
from dataclasses import dataclass

import pyarrow as pa

import jjq
from tests.support.brokers import Served

# The permissions of each kind of token: (action, whether it applies to topic `t` or the whole store).
RIGHTS: dict[str, dict[str, tuple[str, ...]]] = {
    "read": {"read": ("t*",)}, "write": {"write": ("t*",)}, "admin": {"admin": ("t*",)},
    "read all": {"read": ("*",)}, "write all": {"write": ("*",)}, "admin all": {"admin": ("*",)},
    "of another": {"admin": ("other", "other-p")},
}  # fmt: skip
MAY: dict[tuple[str, str], set[str]] = {
    ("any", "topic"): {"read", "write", "admin", "read all", "write all", "admin all"},
    ("read", "topic"): {"read", "admin", "read all", "admin all"},
    ("write", "topic"): {"write", "admin", "write all", "admin all"},
    ("admin", "topic"): {"admin", "admin all"},
    ("read", "store"): {"read all", "admin all"},
    ("admin", "store"): {"admin all"},
}  # fmt: skip
STRANGERS = ("none", "wrong", "expired", "revoked")
KINDS = (*STRANGERS, *RIGHTS)


@dataclass
class World:
    """A broker, one token of each kind, and direct access to the store."""

    broker: Served
    tokens: dict[str, str | None]
    store: jjq.Store

    def prepare(self, topic: str = "t") -> None:
        """Create the resources that operations use, or recreate them after a deletion."""
        made = self.store.create_topic(topic, exist_ok=True)
        made.push(b"x")
        made.push_file(topic.encode())
        self.store.create_subscriber(topic, f"{topic}-s", exist_ok=True).close()
        self.store.channel(topic, "c", create=True).close()
        self.store.reset_group(f"{topic}-g", "earliest", topic=topic, create=True)
        with contextlib.suppress(jjq.PipeNotFound):  # its source may have been deleted
            self.store.delete_pipe(f"{topic}-p")
        self.store.create_pipe(topic, f"{topic}-p", start="latest")
        self.store.pause_pipe(f"{topic}-p")
        self.store.reset_writer("t-w")
        made.push_table(pa.table({"value": [b"x"]}), writer_id="t-w", batch_id=0)
