"""Turns the result of `Store.stats` into the text and tables of `jjq stats` and `jjq top`."""

from collections.abc import Mapping, Sequence
from typing import Any

from jjq.cli import output
from jjq.cli.job_tables import job_blocks

type Stats = Mapping[str, Any]

_USES = {
    "records_bytes": "records",
    "snapshot_bytes": "snapshots",
    "replaced_bytes": "replaced topics",
    "obsolete_bytes": "awaiting deletion",
    "other_bytes": "other",
}


def with_rates(stats: Stats, old_stats: Stats | None) -> dict[str, Any]:
    """Add per-second rates since the snapshot `old_stats`. A rate is None for an item that is new."""
    seconds = 0.0 if old_stats is None else (stats["at"] - old_stats["at"]) / 1_000_000
    if old_stats is None or seconds <= 0:
        return dict(stats)

    def add_rates(kind: str, keys: Sequence[str], counts: Mapping[str, Any]) -> list[dict[str, Any]]:
        old_rows = {tuple(row[key] for key in keys): row for row in old_stats[kind]}
        rows = []
        for row in stats[kind]:
            old_row = old_rows.get(tuple(row[key] for key in keys))
            rates = {
                name: None if old_row is None else max(0.0, (count(row) - count(old_row)) / seconds)
                for name, count in counts.items()
            }
            rows.append({**row, **rates})
        return rows

    return {
        **stats,
        "interval_s": seconds,
        "topics": add_rates(
            "topics",
            ["id"],
            {
                "records_per_s": lambda topic: topic["pushed_records"],
                "bytes_per_s": lambda topic: topic["pushed_bytes"],
            },
        ),
        "subscribers": add_rates("subscribers", ["id"], {"read_per_s": lambda row: sum(row["positions"].values())}),
        "channels": add_rates(
            "channels",
            ["topic", "name"],
            {
                "delivered_per_s": lambda channel: channel["delivered"],
                "acked_per_s": lambda channel: channel["acked"],
            },
        ),
    }


def stats_blocks(stats: Stats, *, busiest_first: bool = False) -> list[output.Block]:
    """Lay out a snapshot. `busiest_first` sorts topics by push rate and consumers by backlog."""
    topics = stats["topics"]
    subscribers = stats["subscribers"]
    channels = stats["channels"]
    groups = stats["groups"]
    if busiest_first:
        groups = sorted(groups, key=lambda group: -group["records"])
        topics = sorted(topics, key=lambda topic: -(topic["records_per_s"] or 0))
        subscribers = sorted(subscribers, key=lambda subscriber: -subscriber["records"])
        channels = sorted(channels, key=lambda channel: -channel["depth"])
    subscriptions = [", ".join([*client["names"], *client["patterns"]]) for client in stats["subscriptions"]]
    return [
        "\n".join(_heading_lines(stats)),
        output.Table([_topic_row(topic) for topic in topics]),
        output.Table([_hidden_row(topic) for topic in (*stats["hidden"], *stats["retired"])]),
        output.Table([_subscriber_row(subscriber) for subscriber in subscribers]),
        output.Table([_channel_row(channel) for channel in channels]),
        output.Table([_group_row(group) for group in groups]),
        output.Table(list(map(_transaction_row, stats["transactions"]))),
        *pipe_blocks(stats["pipes"]),
        *job_blocks(stats["jobs"]),
        "\n".join(f"subscribed: {output.printable_text(names)}" for names in subscriptions),
        _describe_hot_store(stats["hot"]),
        _describe_lookups(stats["hot"]),
    ]


def _restart_advice(pipe: str) -> str:
    """Return advice on how to restart a stopped pipe."""
    return (
        f"to restart {pipe}, remove the cause, for example with `jjq pipe alter {pipe}`, and run `jjq pipe resume {pipe}`; "
        f"`jjq pipe resume {pipe} --skip` continues without a bad or lost record, and `jjq pipe rebuild {pipe}` "
        "decodes the source again"
    )


def pipe_blocks(pipes: Sequence[Stats], empty_message: str = "") -> list[output.Block]:
    """A table of pipes, and the reason for each one that is stopped or delayed."""
    rows = [
        {"PIPE": pipe["name"], **{name.upper(): pipe[name] for name in ("source", "target", "format", "state")}}
        | {name.upper(): output.number(pipe.get(name, 0)) for name in ("lag", "rows", "dead", "rescued")}
        for pipe in pipes
    ]
    problems = [f"pipe {pipe['name']} is {pipe['state']}: {pipe['problem']}" for pipe in pipes if pipe["problem"]]
    problems += [_restart_advice(pipe["name"]) for pipe in pipes if pipe["state"] == "stopped"]
    problems += [f"warning: pipe {pipe['name']}: {text}" for pipe in pipes for text in pipe.get("warnings", ())]
    for name, rebuild in ((pipe["name"], pipe["rebuild"]) for pipe in pipes if pipe.get("rebuild")):
        detail = rebuild["problem"] or f"its lag is {output.number(rebuild['lag'])}"
        problems.append(f"the rebuild of pipe {name} is {rebuild['state']}: {detail}")
    return [output.Table(rows, empty_message), "\n".join(map(output.printable_text, problems))]


def _heading_lines(stats: Stats) -> list[str]:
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
    topic_names = ", ".join(topic["name"] for topic in stats["topics"] if topic.get("small_batches_per_s"))
    if topic_names:
        lines.append(
            f"warning: small batches keep a broker busy; raise linger.ms in the Kafka producers of {topic_names}"
        )
    last_run = stats["maintenance"]
    if last_run is None:
        lines.append("background maintenance has not run yet")
    else:
        work = ", ".join(f"{name.replace('_', ' ')} {_format_count(value)}" for name, value in last_run["did"].items())
        lines.append(
            f"maintenance {output.ago(last_run['at'])} by {last_run['host']}:{last_run['pid']}, "
            f"{output.format_seconds(last_run['took_us'] / 1_000_000)}: {work or 'nothing was due'}"
        )
        wait_reasons = last_run["did"].get("waiting", [])
        lines += [f"retention of {reason}" for reason in wait_reasons]
    return [output.printable_text(line) for line in lines]


def _free_space(store: Stats) -> str:
    free_size = output.size(store["disk_free_bytes"])
    is_shared = store.get("bucket") and not store.get("disk")
    if is_shared:
        return f"room for {free_size} of recent records in the database"
    return f"{free_size} free on the disk"


def _used_space(store: Stats, medium: str) -> str:
    uses = ", ".join(f"{output.size(store[medium][key])} {use}" for key, use in _USES.items())
    return f"{medium}: {output.size(store[f'{medium}_bytes'])} used; {uses}"


def _format_count(value: Any) -> str:
    return str(len(value)) if isinstance(value, list) else output.number(value)


def format_rate(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:.1f}"


def _hidden_row(topic: Stats) -> dict[str, object]:
    """Return the table row for one hidden topic, or for all older or retired topics of a name."""
    kind = topic.get("kind", "retired")
    return {
        "HIDDEN TOPIC": topic.get("name", topic["topic"]),
        "KIND": f"{output.number(topic['count'])} {kind}" if "count" in topic else kind,
        "SIZE": output.size(topic["bytes"]),
        "SHARED": output.size(topic.get("shared_bytes", 0)),
        "SINCE": output.ago(topic["at"]) if "at" in topic else "-",
    }


def _topic_row(topic: Stats) -> dict[str, object]:
    return {
        "TOPIC": topic["name"],
        "PER S": format_rate(topic["records_per_s"]),
        "RECORDS": output.number(topic["records"]),
        "SIZE": output.size(topic["bytes"]),
        "PUSHED": output.number(topic["pushed_records"]),
        "PUSHED SIZE": output.size(topic["pushed_bytes"]),
        **{state.upper(): topic["segments"][state] for state in ("active", "rolled", "sealed")},
        "NOTE": _describe_condition(topic),
    }


def _describe_condition(topic: Stats) -> str:
    conditions = ["paused"] if topic["paused"] else []
    if topic["ephemeral"]:
        conditions.append(f"ephemeral, {output.number(topic['dropped'])} dropped")
    if topic["segments"]["lost"]:
        conditions.append(f"{output.count(topic['segments']['lost'], 'range')} lost")
    return "; ".join(conditions)


def lag_columns(lag: Stats) -> dict[str, str]:
    return {
        "LAG": output.number(lag["records"]),
        "SIZE": output.size(lag["bytes"]),
        "OLDEST": output.format_seconds(lag["seconds"]) if lag["records"] else "-",
        "LOST": output.number(lag["lost"]),
    }


def _subscriber_row(subscriber: Stats) -> dict[str, object]:
    return {
        "SUBSCRIBER": subscriber["name"],
        "TOPIC": subscriber["topic"],
        "PER S": format_rate(subscriber.get("read_per_s")),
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
        "AGE": output.format_seconds(transaction["seconds"]),
    }


def channel_counts(channel: Stats, *names: str) -> dict[str, str]:
    return {name.replace("_", " ").upper(): output.number(channel[name]) for name in names}


def _channel_row(channel: Stats) -> dict[str, object]:
    return {
        "CHANNEL": channel["name"] + (" (paused)" if channel["paused"] else ""),
        "TOPIC": channel["topic"],
        "PER S": format_rate(channel.get("acked_per_s")),
        **channel_counts(channel, "depth", "in_flight", "deferred", "requeued", "timed_out", "dead", "lost"),
        "CONSUMERS": len(channel["consumers"]),
    }


def _describe_lookups(hot: Stats) -> str:
    """Describe the lookups by key of the process that took the snapshot."""
    hits = hot["lookup_hits"]
    misses = hot["lookup_misses"]
    if not hits + misses:
        return ""
    return f"lookups: {output.count(hits, 'key')} from decoded copies, {misses:,} from the store"


def _describe_hot_store(hot: Stats) -> str:
    """Describe the hot store of the process that took the snapshot, if it has been used."""
    if not hot["hits"] + hot["misses"]:
        return ""
    rows = [
        {
            "SEGMENT": segment["id"][:8],
            "TOPIC": segment["topic"],
            "STATE": segment["state"],
            "FROM": segment["start"],
            "SIZE": output.size(segment["bytes"]),
            "FOR": ", ".join(segment["for"]),
        }
        for segment in hot["segments"]
    ]
    return (
        f"hot store: {output.size(hot['bytes'])} of {output.size(hot['budget_bytes'])}, "
        f"{output.count(hot['hits'], 'hit')}, {output.count(hot['misses'], 'miss', 'misses')}, "
        f"{hot['prefetches']:,} prefetched\n{output.render([output.Table(rows)])}"
    ).rstrip()
