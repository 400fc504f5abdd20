"""Kafka's topic configuration, as jjq's topic settings.

A topic keeps the values as they were given in `kafka_settings`, so that tools read back what they wrote. Those with an
equivalent are also applied. If that equivalent is later changed in another way, its value is reported instead.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple

from jjq.base.checks import MAX_INT, short_repr
from jjq.base.clock import parse_duration
from jjq.base.suggestions import did_you_mean
from jjq.config import MAX_RECORD_BYTES, TopicConfig
from jjq.server.kafka.codes import Code, KafkaError

# A Kafka producer supplies timestamps, and Kafka keeps them by default.
DEFAULTS: dict[str, Any] = {"timestamps": "producer"}
SET, DELETE, APPEND, SUBTRACT = range(4)
_FOREVER_MS = 100 * 365 * 86_400_000  # programs write Long.MAX_VALUE for no limit
_INT_MAX = (1 << 31) - 1
_LONG_MAX = (1 << 63) - 1
_POLICY = "cleanup.policy"
_MIN_LAG = "min.compaction.lag.ms"
_MAX_LAG = "max.compaction.lag.ms"  # the deadline by which a replaced value leaves a compacted topic
_DELETE_RETENTION = "delete.retention.ms"
_RETENTION = ("retention.ms", "retention.bytes")
_FLUSH = ("flush.messages", "flush.ms")
# This key is in a topic's `kafka_settings` while its policy does not allow its history.
_SUSPENDED_HISTORY = "suspended.history.us"

type Parser = Callable[[str], Any]  # raises ValueError with what it expects


def _integer_parser(low: int, high: int = _LONG_MAX) -> Parser:
    def parse(text: str) -> int:
        if not (re.fullmatch(r"[-+]?[0-9]{1,19}", text) and low <= int(text) <= high):
            raise ValueError(f"an integer from {low} to {high}")
        return int(text)

    return parse


def _parse_ratio(text: str) -> float:
    if not (re.fullmatch(r"\+?([0-9]++\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?", text) and float(text) <= 1):
        raise ValueError("a number from 0 to 1")
    return float(text)


def _pattern_parser(pattern: str, expected: str) -> Parser:
    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(expected)
        return text

    return parse


def _choice_parser(*choices: str) -> Parser:
    return _pattern_parser("|".join(choices), f"one of {', '.join(choices)}")


def _split_list(text: str) -> list[str]:
    return [element.strip() for element in text.split(",")] if text.strip() else []


def _parse_policies(text: str) -> list[str]:
    if not set(_split_list(text)) <= {"compact", "delete"}:
        raise ValueError("a list of compact and delete")
    return _split_list(text)


def _parse_replicas(text: str) -> list[str]:
    if text != "*" and not all(re.fullmatch(r"([0-9]+:[0-9]+)?", replica) for replica in _split_list(text)):
        raise ValueError("* or a list of PARTITION:BROKER")
    return _split_list(text)


def _to_size_limit(value: int) -> int | None:
    return None if value < 0 else max(value, 1)


def _to_duration(milliseconds: int) -> timedelta | None:
    return timedelta(milliseconds=max(milliseconds, 1)) if 0 <= milliseconds <= _FOREVER_MS else None


def _milliseconds(us: int | None, unlimited: int = -1) -> int:
    return unlimited if us is None else max(us // 1000, 1)


class _Equivalent(NamedTuple):
    setting: str
    parse: Parser
    convert: Callable[[Any], Any]
    show: Callable[[TopicConfig], object]


# Sealed segments have two codecs, and each of the others gets its nearest. `producer` means the store's default.
_CODECS = {"uncompressed": None, "lz4": "lz4", "snappy": "lz4", "zstd": "zstd", "gzip": "zstd"}
_EQUIVALENTS = {
    _POLICY: _Equivalent(
        "cleanup_policy",
        _parse_policies,
        lambda policies: "compact" if set(policies) == {"compact"} else "delete",
        lambda config: config.cleanup_policy,
    ),
    "retention.ms": _Equivalent(
        "retention", _integer_parser(-1), _to_duration, lambda config: _milliseconds(config.retention_us)
    ),
    "retention.bytes": _Equivalent(
        "retention_bytes", _integer_parser(-_LONG_MAX), _to_size_limit, lambda config: config.retention_bytes or -1
    ),
    "local.retention.ms": _Equivalent(
        "local_retention",
        _integer_parser(-2),
        _to_duration,
        lambda config: _milliseconds(config.local_retention_us, -2),
    ),
    "local.retention.bytes": _Equivalent(
        "local_retention_bytes",
        _integer_parser(-2),
        lambda size: None if size < 0 else size,
        lambda config: -2 if config.local_retention_bytes is None else config.local_retention_bytes,
    ),
    "segment.ms": _Equivalent(
        "segment_age", _integer_parser(-1), _to_duration, lambda config: _milliseconds(config.roll_age_us)
    ),
    "segment.bytes": _Equivalent(
        "segment_bytes", _integer_parser(14, 1 << 40), lambda size: max(size, 4096), lambda config: config.segment_bytes
    ),
    "max.message.bytes": _Equivalent(  # programs write Integer.MAX_VALUE for no limit
        "max_record_bytes",
        _integer_parser(0),
        lambda size: min(max(size, 1), MAX_RECORD_BYTES),
        lambda config: config.max_record_bytes,
    ),
    "message.timestamp.type": _Equivalent(
        "timestamps",
        _choice_parser("CreateTime", "LogAppendTime"),
        lambda kind: "producer" if kind == "CreateTime" else "broker",
        lambda config: "CreateTime" if config.timestamps == "producer" else "LogAppendTime",
    ),
    "compression.type": _Equivalent(
        "compression",
        _choice_parser("producer", *_CODECS),
        _CODECS.get,
        lambda config: config.compression or "uncompressed",
    ),
}
_FLAG = _pattern_parser("(?i)true|false", "true or false")
# The other settings, with the defaults that are reported. Those without one are from Kafka 3. Most tune parts of Kafka that
# jjq does not have.
_OTHER_SETTINGS: dict[str, tuple[Parser, object]] = {
    "compression.gzip.level": (_pattern_parser("-1|[1-9]", "-1 or an integer from 1 to 9"), -1),
    "compression.lz4.level": (_integer_parser(1, 17), 9),
    "compression.zstd.level": (_integer_parser(-131072, 22), 3),
    "delete.retention.ms": (_integer_parser(0), 86_400_000),
    "file.delete.delay.ms": (_integer_parser(0), 60_000),
    "flush.messages": (_integer_parser(1), _LONG_MAX),
    "flush.ms": (_integer_parser(0), _LONG_MAX),
    "follower.replication.throttled.replicas": (_parse_replicas, ""),
    "index.interval.bytes": (_integer_parser(0, _INT_MAX), 4096),
    "leader.replication.throttled.replicas": (_parse_replicas, ""),
    "max.compaction.lag.ms": (_integer_parser(1), _LONG_MAX),
    "message.downconversion.enable": (_FLAG, None),
    "message.format.version": (_pattern_parser(r"[-.\w]{1,20}", "a version of Kafka"), None),
    "message.timestamp.after.max.ms": (_integer_parser(0), _LONG_MAX),
    "message.timestamp.before.max.ms": (_integer_parser(0), _LONG_MAX),
    "message.timestamp.difference.max.ms": (_integer_parser(0), None),
    "min.cleanable.dirty.ratio": (_parse_ratio, 0.5),
    "min.compaction.lag.ms": (_integer_parser(0), 0),
    "min.insync.replicas": (_integer_parser(1, _INT_MAX), 1),
    "preallocate": (_FLAG, "false"),
    "remote.log.copy.disable": (_FLAG, "false"),
    "remote.log.delete.on.disable": (_FLAG, "false"),
    "remote.storage.enable": (_FLAG, "false"),
    "segment.index.bytes": (_integer_parser(4, _INT_MAX), 10 << 20),
    "segment.jitter.ms": (_integer_parser(0), 0),
    "unclean.leader.election.enable": (_FLAG, "false"),
}
_PARSERS = {name: equivalent.parse for name, equivalent in _EQUIVALENTS.items()}
_PARSERS |= {name: parse for name, (parse, _) in _OTHER_SETTINGS.items()}


def _find_parser(name: str) -> Parser:
    if name not in _PARSERS:
        hint = did_you_mean(name, sorted(_PARSERS), "'")
        raise KafkaError(Code.INVALID_CONFIG, f"{short_repr(name)} is not a topic setting{hint and f'; {hint}'}")
    return _PARSERS[name]


def _parse_value(name: str, text: str) -> Any:
    try:
        return _find_parser(name)(text.strip())
    except ValueError as error:
        raise KafkaError(Code.INVALID_CONFIG, f"{name} must be {error}, not {short_repr(text)}") from error


def _deadline_us(values: Mapping[str, str]) -> int | None:
    """Return the `max.compaction.lag.ms` among Kafka's values in microseconds, or None if there is no limit."""
    text = values.get(_MAX_LAG, "").strip()
    return int(text) * 1000 if re.fullmatch(r"\+?[0-9]{1,19}", text) and 0 < int(text) <= _FOREVER_MS else None


def _minimum_us(values: Mapping[str, str]) -> int:
    """Return the `min.compaction.lag.ms` among Kafka's values in microseconds."""
    text = values.get(_MIN_LAG, "").strip()
    return min(int(text), _FOREVER_MS) * 1000 if re.fullmatch(r"\+?[0-9]{1,19}", text) else 0


def requires_keys(config: TopicConfig) -> bool:
    """Whether a Kafka client has asked for compaction. Topics of earlier releases go on accepting any record."""
    policies = _split_list(dict(config.kafka_settings).get(_POLICY, "")) if config.kafka_settings else []
    return "compact" in policies and (config.cleanup_policy == "compact" or "delete" in policies)


class KafkaConfigs:
    """A topic's configuration in Kafka's terms. `default` is that of a new topic. Methods raise KafkaError."""

    def __init__(self, config: TopicConfig, default: TopicConfig) -> None:
        """Derive the Kafka values from `config`. A stored value is used while the equivalent setting agrees with it."""
        self._config = config
        self._default = default
        stored_values = dict(config.kafka_settings)
        # `_values` omits the settings that have their defaults.
        self._values = {name: text for name, text in stored_values.items() if name in _OTHER_SETTINGS}
        # cleanup.policy comes first in this loop, because the retention values depend on it.
        for name, equivalent in _EQUIVALENTS.items():
            if name in stored_values and self._is_in_effect(name, stored_values[name]):
                self._values[name] = stored_values[name]
            elif (current_text := str(equivalent.show(config))) != str(equivalent.show(self._effective_defaults())):
                self._values[name] = current_text
        self._correct_deadline()
        if self._is_below_minimum(config.history_us):  # the history was shortened through jjq
            self._values[_MIN_LAG] = str((config.history_us or 0) // 1000)
        self._initial_values = dict(self._values)

    def _correct_deadline(self) -> None:
        """Report the deadline that is in effect, so that a client which sets the stored one again applies it.

        They differ if the history was changed through jjq, or if an earlier release only stored the deadline.
        """
        config = self._config
        deadline_us = _deadline_us(self._values)
        if deadline_us is None or deadline_us == config.history_us:
            return
        if config.history_us is not None:
            self._values[_MAX_LAG] = str(_milliseconds(config.history_us))
        elif config.key or config.cleanup_policy == "compact" or self._misses_deadline():
            del self._values[_MAX_LAG]

    def _is_below_minimum(self, history_us: int | None) -> bool:
        """Whether a history would remove a value before `min.compaction.lag.ms`."""
        return history_us is not None and history_us < _minimum_us(self._values)

    def _effective_defaults(self) -> TopicConfig:
        """Return the default settings, with the segment age that this topic's retention implies."""
        return replace(self._default, segment_age_us=replace(self._config, segment_age_us=None).roll_age_us)

    def _is_in_effect(self, name: str, text: str) -> bool:
        """Return whether a stored Kafka value still agrees with the equivalent topic setting."""
        config = self._config
        equivalent = _EQUIVALENTS[name]
        try:
            value = self._convert_value(name, text)
            if name == _POLICY:
                expires = config.retention_us is not None or config.retention_bytes is not None
                # A policy without `delete` no longer describes a topic that has a retention limit.
                return value == config.cleanup_policy and ("delete" in _split_list(text) or not expires)
            # Apply the value to a copy and compare. The copy has no key or history, so it allows retention settings.
            plain_config = replace(config, cleanup_policy="delete", history_us=None, key=None, sequence_by=None)
            return equivalent.show(plain_config.changed({equivalent.setting: value})) == equivalent.show(plain_config)
        # The stored text is invalid, so it was not written through Kafka's protocol.
        except KafkaError, ValueError:
            return False

    def _convert_value(self, name: str, text: str | None) -> Any:
        """The value of the equivalent setting. As in Kafka, retention applies only with the policy `delete`."""
        equivalent = _EQUIVALENTS[name]
        if name in _RETENTION and "delete" not in _split_list(self._values.get(_POLICY, "delete")):
            return None
        if text is None or (value := _parse_value(name, text)) == "producer":
            return getattr(self._default, equivalent.setting, None)  # no duration has a default
        return equivalent.convert(value)

    def describe(self) -> list[tuple[str, str, bool]]:
        """Return each Kafka setting's name, its value, and whether that value is the default."""
        defaults = {name: equivalent.show(self._effective_defaults()) for name, equivalent in _EQUIVALENTS.items()}
        defaults |= {name: value for name, (_, value) in _OTHER_SETTINGS.items() if value is not None}
        defaults["compression.type"] = "producer"
        if self._config.history_us:
            defaults[_DELETE_RETENTION] = self._config.delete_retention_us // 1000
        return [
            (name, str(value), name not in self._values) for name, value in sorted((defaults | self._values).items())
        ]

    def alter(self, name: str, operation: int, text: str | None) -> None:
        """Apply one operation to a setting. A value of None means the default."""
        is_list = _find_parser(name) in (_parse_policies, _parse_replicas)
        if operation in (APPEND, SUBTRACT):
            if not is_list or text is None:
                raise KafkaError(Code.INVALID_CONFIG, f"{name} is not a list, or the value is null; set it instead")
            old_list = _split_list(self._values.get(name, "delete" if name == _POLICY else ""))
            operands = _split_list(text)
            new_list = (
                old_list + operands if operation == APPEND else [word for word in old_list if word not in operands]
            )
            text = ",".join(dict.fromkeys(new_list))
        elif operation not in (SET, DELETE):
            raise KafkaError(Code.INVALID_REQUEST, f"{operation} is not an operation on a setting")
        if operation == DELETE or text is None:
            self._values.pop(name, None)
        else:
            _parse_value(name, text)
            self._values[name] = text

    def replace(self, values: Mapping[str, str | None]) -> None:
        self._values.clear()
        for name, text in values.items():
            self.alter(name, SET, text)

    def changes(self, default_history: str | None = None, *, is_new: bool = False) -> dict[str, Any]:
        """Return the jjq topic settings that put the altered Kafka values into effect.

        The result also stores the Kafka values under `kafka_settings`. Any finite flush limit becomes `sync=always`.
        A compacted topic gets `default_history` if it is new and has no deadline, or if it loses its deadline.
        """
        changed_names = {name for name in _PARSERS if self._values.get(name) != self._initial_values.get(name)}
        if _POLICY in changed_names:
            changed_names.update(_RETENTION)
        settings = {
            _EQUIVALENTS[name].setting: self._convert_value(name, self._values.get(name))
            for name in changed_names & {*_EQUIVALENTS}
        }
        stored_values = {name: self._values.get(name) for name in changed_names}
        if not changed_names.isdisjoint((_MIN_LAG, _MAX_LAG, *_RETENTION)):
            self._check_deadline()
        policy = settings.get("cleanup_policy", self._config.cleanup_policy)
        changes_history = _MAX_LAG in changed_names or self._is_below_minimum(self._config.history_us)
        if is_new or changes_history or policy != self._config.cleanup_policy:
            history_us = self._history_after_change(policy, default_history, is_new)
            if self._is_below_minimum(history_us):
                history_us = _minimum_us(self._values)
            # A topic without a key drops old values only while it is compacted. Any other policy suspends that history,
            # and leaves the history of its replaced topics, for which Kafka has no setting.
            if self._config.key or policy == "compact":
                if history_us is not None:
                    settings["history"] = timedelta(microseconds=history_us)
                elif self._config.has_rows_by_key:
                    settings["history"] = None
                stored_values[_SUSPENDED_HISTORY] = None
            else:
                replaced_us = self._config.replaced_history_us
                settings["history"] = None if replaced_us is None else timedelta(microseconds=replaced_us)
                stored_values[_SUSPENDED_HISTORY] = None if history_us is None or is_new else str(history_us)
        if settings.get("history"):
            stored_values |= self._preserve_delete_retention(stored_values)
        flushes = any(int(self._values.get(name, _LONG_MAX)) < _LONG_MAX for name in changed_names.intersection(_FLUSH))
        if flushes and not self._config.ephemeral:
            settings["sync"] = "always"
        return settings | {"kafka_settings": stored_values} if changed_names else {}

    def _preserve_delete_retention(self, stored_values: Mapping[str, str | None]) -> dict[str, str]:
        """Return a `delete.retention.ms` to store, if its default would otherwise end with the deadline's removal."""
        retention_us = self._config.delete_retention_us
        ends = retention_us and not self._config.changed({"kafka_settings": stored_values}).delete_retention_us
        return {_DELETE_RETENTION: str(retention_us // 1000)} if ends and _DELETE_RETENTION not in self._values else {}

    def _check_deadline(self) -> None:
        """Refuse a `max.compaction.lag.ms` that conflicts with the minimum, as Kafka does, or that jjq cannot keep."""
        min_lag = int(self._values.get(_MIN_LAG, 0))
        max_lag = int(self._values.get(_MAX_LAG, _LONG_MAX))
        if min_lag > max_lag:
            raise KafkaError(Code.INVALID_CONFIG, f"{_MIN_LAG} ({min_lag}) must not exceed {_MAX_LAG} ({max_lag})")
        if self._misses_deadline():
            raise KafkaError(
                Code.INVALID_CONFIG,
                f"with both policies, only retention removes old values, so {_MAX_LAG}={max_lag} cannot be kept; set "
                f"{_POLICY}=compact, set retention.ms to at most {max_lag}, or leave {_MAX_LAG} out",
            )

    def _misses_deadline(self) -> bool:
        """Whether the topic asks for compaction by a deadline, but can have no history and has a longer retention."""
        deadline_us = _deadline_us(self._values)
        policies = set(_split_list(self._values.get(_POLICY, "")))
        if deadline_us is None or self._config.key or policies != {"compact", "delete"}:
            return False
        retention = self._convert_value("retention.ms", self._values.get("retention.ms"))
        return retention is None or retention > timedelta(microseconds=deadline_us)

    def _history_after_change(self, policy: str, default_history: str | None, is_new: bool) -> int | None:
        """Return the history that the topic has after the change, or that it would have if it were compacted."""
        if (deadline_us := _deadline_us(self._values)) is not None:
            return deadline_us
        suspended_text = dict(self._config.kafka_settings).get(_SUSPENDED_HISTORY, "")
        suspended_us = int(suspended_text) if re.fullmatch("[0-9]{1,19}", suspended_text) else None
        history_us = self._config.history_us or suspended_us
        was_deadline = history_us is not None and history_us == _deadline_us(dict(self._config.kafka_settings))
        if not (is_new or was_deadline):
            return history_us
        if default_history is None or policy != "compact":
            return None
        # The default is no shorter than the topic's settings promise to keep deletes.
        delete_retention_us = int(self._values.get(_DELETE_RETENTION, 0)) * 1000
        return min(MAX_INT, max(parse_duration(default_history, "history") or 0, delete_retention_us))
