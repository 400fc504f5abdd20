"""A token's permissions as Kafka's authorised operations, from which consoles decide what to offer."""

from jjq.server.auth.guard import Caller

_READ, _WRITE, _CREATE, _DELETE, _ALTER, _DESCRIBE = (1 << code for code in range(3, 9))
_DESCRIBE_CONFIGS, _ALTER_CONFIGS, _IDEMPOTENT_WRITE = (1 << code for code in range(10, 13))
_ON_TOPIC = {"read": _READ, "write": _WRITE, "admin": _CREATE | _DELETE | _ALTER | _ALTER_CONFIGS}

ON_GROUP = _READ | _DELETE | _DESCRIBE  # a token that may use a group has all three operations


def on_topic(caller: Caller, name: str) -> int:
    """The bit mask of a caller's operations on a topic. The caller must be allowed to see the topic."""
    return _DESCRIBE | _DESCRIBE_CONFIGS | sum(bits for action, bits in _ON_TOPIC.items() if caller.can(action, name))


def on_cluster(caller: Caller) -> int:
    granted_bits = _CREATE * caller.can("admin", None) | _IDEMPOTENT_WRITE * caller.can_somewhere("write")
    return _DESCRIBE | _DESCRIBE_CONFIGS | granted_bits
