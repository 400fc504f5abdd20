"""Warnings about what a write ignores. Each is cached, so that a process logs it once for a store and topic."""

import logging
from functools import lru_cache

log = logging.getLogger("jjq.spark")


@lru_cache(1024)
def warn_settings_ignored(path: str, topic: str, options: str) -> None:
    log.warning("topic %r already exists and keeps its own %s; use `jjq topic alter` to change it", topic, options)


@lru_cache(1024)
def warn_not_kafka_rows(path: str, topic: str, columns: str) -> None:
    log.warning(
        "this write creates topic %r with a schema, because it has %s beside key and value, so Kafka's consumers get no "
        "key, and each row as JSON. For plain keys and values, delete the topic and write it without the other columns. "
        'To keep the columns and give each record its key, set .option("keyColumn", "key")',
        topic,
        columns,
    )


@lru_cache(1024)
def warn_key_is_bytes(path: str, topic: str | None, column: str, kind: str) -> None:
    log.warning(
        "key column %r has %s, but keys are compared as bytes, so values that are equal in Spark can be different "
        "keys; write a normalised key instead, such as lower(name) or a field cast to string, without a collation",
        column,
        kind,
    )


@lru_cache(1024)
def warn_timestamps_ignored(path: str, topic: str) -> None:
    log.warning(
        "column 'timestamp' is ignored because topic %r assigns its own timestamps; drop the column, or keep the "
        "times by writing to a topic created with `jjq topic create --timestamps producer`",
        topic,
    )


@lru_cache(1024)
def warn_partitioning_ignored(path: str, topic: str | None, problem: str) -> None:
    log.warning("this stream's partitionBy does not fit its table, so remove or correct it: %s", problem)
