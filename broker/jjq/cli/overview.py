"""Turns the result of `Store.stats` into the text and tables of `jjq stats` and `jjq top`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from jjq.cli import output
from jjq.cli.job_tables import job_blocks

Stats = Mapping[str, Any]

_USES = {
    "records_bytes": "records",
    "snapshot_bytes": "snapshots",
    "replaced_bytes": "replaced topics",
    "obsolete_bytes": "awaiting deletion",
    "other_bytes": "other",
}


def with_rates(now: Stats, before: Stats | None) -> dict[str, Any]:
    """Add per-second rates since the snapshot `before`. A rate is None for an item that is new."""
    seconds = 0.0 if before is None else (now["at"] - before["at"]) / 1_000_000
    if before is None or seconds <= 0:
        return dict(now)

    def rated(kind: str, keys: Sequence[str], counts: Mapping[str, Any]) -> list[dict[str, Any]]:
        known = {tuple(each[key] for key in keys): each for each in before[kind]}
        result = []
        for each in now[kind]:
            old = known.get(tuple(each[key] for key in keys))
            rates = {
                name: None if old is None else max(0.0, (count(each) - count(old)) / seconds)
                for name, count in counts.items()
            }
            result.append({**each, **rates})
        return result

    return {
        **now,
        "interval_s": seconds,
        "topics": rated(
            "topics",
            ["id"],
            {
                "records_per_s": lambda each: each["pushed_records"],
                "bytes_per_s": lambda each: each["pushed_bytes"],
            },
        ),
        "subscribers": rated("subscribers", ["id"], {"read_per_s": lambda each: sum(each["positions"].values())}),
        "channels": rated(
            "channels",
            ["topic", "name"],
            {
                "delivered_per_s": lambda each: each["delivered"],
                "acked_per_s": lambda each: each["acked"],
            },
        ),
    }


def blocks(stats: Stats, *, busiest_first: bool = False) -> list[output.Block]:
    """Lay out a snapshot. `busiest_first` sorts topics by push rate and consumers by backlog."""
    topics = stats["topics"]
    subscribers = stats["subscribers"]
    channels = stats["channels"]
    groups = stats.get("groups", [])  # older brokers have none
    if busiest_first:
        groups = sorted(groups, key=lambda each: -each["records"])
        topics = sorted(topics, key=lambda each: -(each["records_per_s"] or 0))
        subscribers = sorted(subscribers, key=lambda each: -each["records"])
        channels = sorted(channels, key=lambda each: -each["depth"])
    subscriptions = [", ".join([*each["names"], *each["patterns"]]) for each in stats["subscriptions"]]
    return [
        "\n".join(_head(stats)),
        output.Table([_topic_row(each) for each in topics]),
        output.Table([_hidden_row(hidden) for hidden in (*stats.get("hidden", []), *stats.get("retired", []))]),
        output.Table([_subscriber_row(each) for each in subscribers]),
        output.Table([_channel_row(each) for each in channels]),
        output.Table([_group_row(each) for each in groups]),
        output.Table(list(map(_transaction_row, stats.get("transactions", [])))),
        *pipe_blocks(stats.get("pipes", [])),
        *job_blocks(stats.get("jobs", [])),
        "\n".join(f"subscribed: {output.plain(each)}" for each in subscriptions),
        _hot_store(stats["hot"]),
    ]


def _remedies(pipe: str) -> str:
    """The ways to restart a stopped pipe."""
    return (
        f"to restart {pipe}, remove the cause, for example with `jjq pipe alter {pipe}`, and run `jjq pipe resume {pipe}`; "
        f"`jjq pipe resume {pipe} --skip` continues without a bad or lost record, and `jjq pipe rebuild {pipe}` "
        "decodes the source again"
    )


def pipe_blocks(pipes: Sequence[Stats], empty: str = "") -> list[output.Block]:
    """A table of pipes, and the reason for each one that is stopped or delayed."""
    rows = [
        {"PIPE": each["name"], **{name.upper(): each[name] for name in ("source", "target", "format", "state")}}
        | {name.upper(): output.number(each.get(name, 0)) for name in ("lag", "rows", "dead", "rescued")}
        for each in pipes
    ]
    problems = [f"pipe {each['name']} is {each['state']}: {each['problem']}" for each in pipes if each["problem"]]
    problems += [_remedies(pipe["name"]) for pipe in pipes if pipe["state"] == "stopped"]
    problems += [f"warning: pipe {each['name']}: {text}" for each in pipes for text in each.get("warnings", ())]
    for name, rebuild in ((each["name"], each["rebuild"]) for each in pipes if each.get("rebuild")):
        detail = rebuild["problem"] or f"its lag is {output.number(rebuild['lag'])}"
        problems.append(f"the rebuild of pipe {name} is {rebuild['state']}: {detail}")
    return [output.Table(rows, empty), "\n".join(map(output.plain, problems))]


def _head(stats: Stats) -> list[str]:
    """Return the overview's opening lines: the store's size, its warnings and the last maintenance."""
    size = output.size(sum(topic["bytes"] for topic in stats["topics"]))
    store = stats["store"]
    lines = [f"{store['path']}: {output.count(len(stats['topics']), 'topic')}, {size}, {_free_space(store)}"]
    lines += [_used_space(store, medium) for medium in ("disk", "bucket") if store.get(medium)]
    cold = stats.get("cold")
    if cold and cold["url"]:
        sizes = ", ".join(f"{output.size(cold[f'{name}_bytes'])} {name}" for name in ("local", "cold", "backlog"))
        lines.append(f"cold store {cold['url'].partition('?')[0]}: {sizes}")
        if cold["warning"]:
            lines.append(f"warning: {cold['warning']}")
    small = ", ".join(topic["name"] for topic in stats["topics"] if topic.get("small_batches_per_s"))
    if small:
        lines.append(f"warning: small batches keep a broker busy; raise linger.ms in the Kafka producers of {small}")
    last = stats["maintenance"]
    if last is None:
        lines.append("background maintenance has not run yet")
    else:
        did = ", ".join(f"{name.replace('_', ' ')} {_short(value)}" for name, value in last["did"].items())
        lines.append(
            f"maintenance {output.ago(last['at'])} by {last['host']}:{last['pid']}, "
            f"{output.span(last['took_us'] / 1_000_000)}: {did or 'nothing was due'}"
        )
        waiting = last["did"].get("waiting", [])
        lines += [f"retention of {reason}" for reason in waiting]
    return [output.plain(line) for line in lines]


def _free_space(store: Stats) -> str:
    free = output.size(store["disk_free_bytes"])
    is_shared = store.get("bucket") and not store.get("disk")
    if is_shared:
        return f"room for {free} of recent records in the database"
    return f"{free} free on the disk"


def _used_space(store: Stats, medium: str) -> str:
    parts = ", ".join(f"{output.size(store[medium][key])} {use}" for key, use in _USES.items())
    return f"{medium}: {output.size(store[f'{medium}_bytes'])} used; {parts}"


def _short(value: Any) -> str:
    return str(len(value)) if isinstance(value, list) else output.number(value)


def per_second(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:.1f}"


def _hidden_row(topic: Stats) -> dict[str, object]:
    """One hidden topic, or all retired topics of a name."""
    return {
        "HIDDEN TOPIC": topic.get("name", topic["topic"]),
        "KIND": topic.get("kind") or f"{output.number(topic['count'])} retired",
        "SIZE": output.size(topic["bytes"]),
        "SHARED": output.size(topic.get("shared_bytes", 0)),
        "SINCE": output.ago(topic["at"]) if "at" in topic else "-",
    }


def _topic_row(topic: Stats) -> dict[str, object]:
    return {
        "TOPIC": topic["name"],
        "PER S": per_second(topic["records_per_s"]),
        "RECORDS": output.number(topic["records"]),
        "SIZE": output.size(topic["bytes"]),
        "PUSHED": output.number(topic["pushed_records"]),
        "PUSHED SIZE": output.size(topic["pushed_bytes"]),
        **{state.upper(): topic["segments"][state] for state in ("active", "rolled", "sealed")},
        "NOTE": _note(topic),
    }


def _note(topic: Stats) -> str:
    notes = ["paused"] if topic["paused"] else []
    if topic["ephemeral"]:
        notes.append(f"ephemeral, {output.number(topic['dropped'])} dropped")
    if topic["segments"]["lost"]:
        notes.append(f"{output.count(topic['segments']['lost'], 'range')} lost")
    return "; ".join(notes)


def lag_columns(lag: Stats) -> dict[str, str]:
    return {
        "LAG": output.number(lag["records"]),
        "SIZE": output.size(lag["bytes"]),
        "OLDEST": output.span(lag["seconds"]) if lag["records"] else "-",
        "LOST": output.number(lag["lost"]),
    }


def _subscriber_row(subscriber: Stats) -> dict[str, object]:
    return {
        "SUBSCRIBER": subscriber["name"],
        "TOPIC": subscriber["topic"],
        "PER S": per_second(subscriber.get("read_per_s")),
        **lag_columns(subscriber),
    }


def _group_row(group: Stats) -> dict[str, object]:
    counts = {"LAG": output.number(group["records"]), "LOST": output.number(group["lost"])}
    return {"KAFKA GROUP": group["name"], "TOPIC": group["topic"], **counts}


def _transaction_row(transaction: Stats) -> dict[str, object]:
    return {
        "KAFKA TRANSACTION": transaction["id"],
        "STATE": transaction["state"],
        "TOPICS": ", ".join(transaction["topics"]) or None,
        "RECORDS": output.number(transaction["records"]),
        "SIZE": output.size(transaction["bytes"]),
        "AGE": output.span(transaction["seconds"]),
    }


def channel_counts(channel: Stats, *names: str) -> dict[str, str]:
    return {name.replace("_", " ").upper(): output.number(channel[name]) for name in names}


def _channel_row(channel: Stats) -> dict[str, object]:
    return {
        "CHANNEL": channel["name"] + (" (paused)" if channel["paused"] else ""),
        "TOPIC": channel["topic"],
        "PER S": per_second(channel.get("acked_per_s")),
        **channel_counts(channel, "depth", "in_flight", "deferred", "requeued", "timed_out", "dead", "lost"),
        "CONSUMERS": len(channel["consumers"]),
    }


def _hot_store(hot: Stats) -> str:
    """Describe the hot store of the process that took the snapshot, if it has been used."""
    if not hot["hits"] + hot["misses"]:
        return ""
    rows = [
        {
            "SEGMENT": each["id"][:8],
            "TOPIC": each["topic"],
            "STATE": each["state"],
            "FROM": each["start"],
            "SIZE": output.size(each["bytes"]),
            "FOR": ", ".join(each["for"]),
        }
        for each in hot["segments"]
    ]
    return (
        f"hot store: {output.size(hot['bytes'])} of {output.size(hot['budget_bytes'])}, "
        f"{output.count(hot['hits'], 'hit')}, {output.count(hot['misses'], 'miss', 'misses')}, "
        f"{hot['prefetches']:,} prefetched\n{output.render([output.Table(rows)])}"
    ).rstrip()
