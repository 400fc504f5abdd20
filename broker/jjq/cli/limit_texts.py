"""Describes a topic's limits on retention and segments in words."""

from typing import Any

from jjq.base.clock import format_duration
from jjq.cli import output
from jjq.config import TopicConfig, replaced_topics_us


def format_retention(config: dict[str, Any]) -> str:
    limits = []
    if config.get("history_us") is not None:
        limits.append(f"current rows, and {format_duration(config['history_us'])} of history")
    if config["retention_us"] is not None:
        limits.append(format_duration(config["retention_us"]))
    if config["retention_bytes"] is not None:
        limits.append(f"{output.size(config['retention_bytes'])} per partition")
    if config["retention_segments"] is not None:
        limits.append(f"{output.count(config['retention_segments'], 'segment')} per partition")
    waits = config["retention_waits"]
    wait_clause = f", and until read by {'all' if waits is True else ', '.join(waits)}" if waits and limits else ""
    description = " or ".join(limits) + wait_clause
    replaced_us = replaced_topics_us(TopicConfig.from_dict(config))
    replaced_clause = "" if replaced_us is None else f"; replaced topics for {format_duration(replaced_us)}"
    return (description or "forever") + replaced_clause


def format_local_retention(config: dict[str, Any]) -> dict[str, str]:
    age_us = config.get("local_retention_us")
    max_bytes = config.get("local_retention_bytes")
    limits = [] if age_us is None else [format_duration(age_us)]
    limits += [] if max_bytes is None else [f"{output.size(max_bytes)} per partition"]
    return {"local retention": " or ".join(limits)} if limits else {}


def format_segment_limits(config: dict[str, Any]) -> str:
    limits = [output.size(config["segment_bytes"])]
    if config["segment_rows"] is not None:
        limits.append(output.count(config["segment_rows"], "record"))
    if config["segment_age_us"] is not None:
        limits.append(format_duration(config["segment_age_us"]))
    return "up to " + " or ".join(limits)
