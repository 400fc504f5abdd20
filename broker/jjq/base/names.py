"""The rules for names, including those of hidden topics."""

import re

from jjq.base.urls import hide_passwords
from jjq.errors import Hint, InvalidName, TopicDeleted

# The names of hidden topics begin with these prefixes.
DRAFT_PREFIX = "#new:"
_REPLACED_PREFIX = "#replaced"
_HIDDEN_PREFIX = re.compile(r"\A#(new:[0-9a-f]{32}|replaced(-[0-9a-f]{32})?):")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,248}", re.ASCII)
_TOPIC_NAME = re.compile(r"(?!:|\.\.?\Z)[A-Za-z0-9._:-]+(#ephemeral)?")  # URLs cannot address `.` and `..`


def check_name(name: object, what: str) -> str:
    """Returns a valid name for a topic, subscriber, channel or writer, or raises InvalidName.

    A name has 1 to 249 characters from `A-Z a-z 0-9 . _ : -` and starts with a letter or digit. As in NSQ, the name of
    a topic or channel may also start with `.`, `_` or `-`, and may end in `#ephemeral`.
    """
    if not isinstance(name, str):
        raise InvalidName(f"a {what} name must be a str, not {type(name).__name__}")
    pattern = _TOPIC_NAME if what in ("topic", "channel") else _NAME
    if len(name) > 249 or not pattern.fullmatch(name):
        name = hide_passwords(name[:4096])
        short_name = name if len(name) <= 60 else name[:57] + "..."
        raise InvalidName(
            f"invalid {what} name {short_name!r}: use 1 to 249 of A-Z a-z 0-9 . _ : - and begin with a letter or digit"
        )
    return name


def check_topic(name: object) -> str:
    """Returns a valid name for a topic or a draft, or raises InvalidName."""
    check_name(visible_name(name) if isinstance(name, str) and name.startswith(DRAFT_PREFIX) else name, "topic")
    return str(name)


def is_hidden(name: str) -> bool:
    """Whether a topic is a draft or was replaced. Lists and patterns omit such topics."""
    return name.startswith("#")


def is_replaced(name: str) -> bool:
    return name.startswith(_REPLACED_PREFIX)


def is_earlier(name: str) -> bool:
    """Whether a topic was replaced, and is not the latest such topic of its name."""
    return name.startswith(f"{_REPLACED_PREFIX}-")


def visible_name(name: str) -> str:
    """The name that a hidden topic will have or has had. Any other name is returned as it is."""
    return _HIDDEN_PREFIX.sub("", name) if name.startswith("#") else name


def replaced_name(name: str, topic_id: str = "") -> str:
    """The name of the last replaced topic or, with its ID, of an earlier one."""
    return f"{_REPLACED_PREFIX}{topic_id and '-'}{topic_id}:{name}"


def check_name_is_current(topic_id: str, current_name: str, known_name: str | None = None) -> None:
    """Raises TopicDeleted if a topic was replaced, or no longer has the name by which its user knows it."""
    if known_name not in (None, current_name) or is_replaced(current_name):
        name = visible_name(known_name or current_name)
        change = "replaced" if visible_name(current_name) == name else "renamed"
        hint = Hint(f"get the current one with store.topic({name!r})", cli="", http="", spark="")
        raise TopicDeleted(
            f"topic {name!r} was {change}", hint=hint if change == "replaced" else None, topic_id=topic_id, topic=name
        )
