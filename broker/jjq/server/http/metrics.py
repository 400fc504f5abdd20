"""Prometheus exposition of store statistics and request counters."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from prometheus_client import generate_latest
from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from jjq.server.counters import LATENCY_BUCKETS_S, RequestCounters
from jjq.server.http.state import HttpState
from jjq.server.process_metrics import ProcessMetrics, child_metrics, metric_family
from jjq.server.protocols import PROTOCOLS

# Help text by field of the statistics. A `_total` suffix marks a counter.
_HTTP = {
    "streams": "Open event streams.",
    "waiting_bytes": "Bytes queued for event streams.",
    "slow_clients_total": "Clients disconnected for reading too slowly.",
    "refused_connections_total": "Connections refused at the limit.",
}
_TOPIC = {
    "records": "Records retained.",
    "bytes": "Bytes retained, locally or in the cold store.",
    "local_bytes": "Bytes on local disk.",
    "cold_bytes": "Bytes in the cold store.",
    "backlog_bytes": "Bytes waiting for upload to the cold store.",
    "pushed_records_total": "Records pushed.",
    "pushed_bytes_total": "Bytes pushed.",
}
_COLD = {
    "bytes": "Bytes of archived segments and large objects.",
    "backlog_bytes": "Bytes waiting for upload.",
    "backlog_files": "Files waiting for upload.",
    "dead_bytes": "Bytes waiting for deletion from the cold store.",
}
_SUBSCRIBER = {
    "records": "Unread records.",
    "bytes": "Estimated unread bytes.",
    "seconds": "Age of the oldest unread record.",
    "lost": "Records deleted before they were read.",
}
_GROUP = {
    "records": "Records after a Kafka consumer group's committed offsets.",
    "lost": "Records deleted before the group committed them.",
}
_TRANSACTIONS = {  # without labels, because Flink uses a new ID for each checkpoint
    "open": "Open Kafka transactions.",
    "records": "Records that they hold.",
    "bytes": "Size of those records.",
    "oldest_seconds": "Age of the oldest open transaction.",
}
_PIPE = {
    "lag_records": "Records of the source that the pipe has yet to decode.",
    "rows_total": "Rows written.",
    "dead_total": "Dead letters.",
    "rescued_total": "Rows with a value that was set aside in _rescued.",
    "stopped": "1 if the pipe has stopped, and must be resumed.",
    "delayed": "1 if the pipe is retrying after a failure.",
    "paused": "1 if the pipe is paused.",
}
_JOB = {
    "lost_records": "Records deleted before a Spark query read them.",
    "commit_age_seconds": "Time since the last commit of a Spark query, or the last run of a Delta export.",
    "behind": "1 if the job's work has waited for ten minutes, and it has not committed in that time.",
    "dead_total": "Dead letters.",
}
_JOB_LAG = {"lag_records": "Records of this store that a Spark query or Delta export has yet to commit."}
_READER = {
    "behind": "1 if the work of a query, export, pipe, subscriber, channel or group has waited for ten minutes.",
    "waiting_seconds": "How long its work has waited.",
}
_READER_LAG = {"lag_records": "Its unread records, if their number is known."}
_CHANNEL = {
    "depth": "Records waiting for a consumer.",
    "in_flight": "Records in flight.",
    "deferred": "Records not yet due.",
    "delivered_total": "Deliveries.",
    "acked_total": "Records acknowledged.",
    "requeued_total": "Records requeued.",
    "timed_out_total": "Deliveries that timed out.",
    "returned_total": "Records returned by consumers that closed or crashed.",
    "dead_total": "Dead letters.",
    "lost_total": "Records deleted before they were acknowledged.",
    "consumers": "Connected consumers.",
    "paused": "1 if the channel or its topic is paused.",
}
_MAINTENANCE = {
    "age_seconds": "Time since the last background maintenance.",
    "duration_seconds": "Duration of the last background maintenance.",
    "errors": "Steps that failed in the last background maintenance.",
}


@dataclass
class Scrape(Collector):
    """The metrics of one request. `stats` is None if the store could not be read."""

    state: HttpState
    stats: dict[str, Any] | None
    healthy: bool
    reaches_bucket: bool

    def render(self) -> bytes:
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        yield metric_family(
            "jjq_healthy", "Whether the broker can serve.", {(): self.healthy and self.stats is not None}
        )
        if self.stats is not None:
            yield from _store_metrics(self.stats)
        cold = {} if self.stats is None else self.stats["cold"]
        has_bucket = self.state.settings.is_shared or cold.get("url")
        about = "0 if the broker cannot reach the bucket, or maintenance cannot use it."
        yield metric_family(
            "jjq_cold_healthy", about, {(): self.reaches_bucket and not cold.get("warning")} if has_bucket else {}
        )
        yield from ProcessMetrics().collect()
        yield from child_metrics()
        yield from _families("jjq_http", _HTTP, [self.state.broker_stats()])
        budgets = self.state.guard.memory, self.state.parsing_budget
        used_bytes = sum(budget.used_bytes for budget in budgets)
        waiting_count = sum(budget.waiting_count for budget in budgets)
        yield metric_family("jjq_request_memory_bytes", "Size of the requests in progress.", {(): used_bytes})
        yield metric_family("jjq_request_memory_waiting", "Requests that wait for memory.", {(): waiting_count})
        counters = {"http": self.state.counters} | {name: peer.requests for name, peer in self.state.peers.items()}
        for protocol in PROTOCOLS:
            if (requests := counters.get(protocol.name)) is not None:
                yield from _request_metrics(f"jjq_{protocol.name}", protocol.result_label, requests)
        if (kafka := counters.get("kafka")) is not None:
            with kafka.mutex:
                refusals = kafka.refused_batches.copy()
            about = "Record batches that were not stored."
            yield metric_family("jjq_kafka_refused_batches_total", about, refusals, "topic", "code", "retriable")


def _request_metrics(prefix: str, result_label: str, requests: RequestCounters) -> Iterator[Metric]:
    with requests.mutex:
        running_counts = requests.running_counts.copy()
        answer_counts = requests.answer_counts.copy()
        seconds = requests.seconds.copy()
        buckets = requests.latency_buckets.copy()
    yield metric_family(f"{prefix}_requests_total", "Completed requests.", answer_counts, "operation", result_label)
    yield metric_family(f"{prefix}_running", "Requests in progress, including streams.", running_counts, "operation")
    yield metric_family(f"{prefix}_request_seconds_total", "Time in requests, including streams.", seconds, "operation")
    latency = HistogramMetricFamily(f"{prefix}_request_duration_seconds", "Request latency.", labels=["operation"])
    for operation, total in seconds.items():
        counts = itertools.accumulate(buckets[operation, i] for i in range(len(LATENCY_BUCKETS_S)))
        latency.add_metric([operation], list(zip(map(floatToGoString, LATENCY_BUCKETS_S), counts, strict=True)), total)
    yield latency


def _store_metrics(stats: dict[str, Any]) -> Iterator[Metric]:
    topics = stats["topics"]
    yield metric_family(
        "jjq_disk_free_bytes", "Free bytes on the store's disk.", {(): stats["store"]["disk_free_bytes"]}
    )
    yield from _space_metrics(stats["store"])
    yield from _job_metrics(stats["jobs"])
    yield from _reader_metrics(stats["readers"])
    yield metric_family(
        "jjq_damaged", "Topics with damaged files.", {damage["topic"]: 1 for damage in stats["damaged"]}, "topic"
    )
    yield from _families("jjq_topic", _TOPIC, topics, topic="name")
    cold = stats["cold"] | {"bytes": stats["cold"]["cold_bytes"]}
    yield from _families("jjq_cold", _COLD, [cold] if cold["url"] else [])
    segments = {(topic["name"], state): count for topic in topics for state, count in topic["segments"].items()}
    yield metric_family("jjq_topic_segments", "Segments by state.", segments, "topic", "state")
    yield from _families("jjq_subscriber_lag", _SUBSCRIBER, stats["subscribers"], subscriber="name", topic="topic")
    yield from _families("jjq_group_lag", _GROUP, stats["groups"], group="name", topic="topic")
    transactions = stats["transactions"]
    totals = {name: sum(transaction[name] for transaction in transactions) for name in ("records", "bytes")}
    oldest_s = max((transaction["seconds"] for transaction in transactions), default=0)
    yield from _families(
        "jjq_transactions", _TRANSACTIONS, [totals | {"open": len(transactions), "oldest_seconds": oldest_s}]
    )
    pipes = [
        pipe | {"lag_records": pipe["lag"]} | {name: pipe["state"] == name for name in ("stopped", "delayed", "paused")}
        for pipe in stats["pipes"]
    ]
    yield from _families("jjq_pipe", _PIPE, pipes, pipe="name", source="source", target="target")
    paused_topics = {topic["name"] for topic in topics if topic["paused"]}
    channels = [
        channel
        | {"consumers": len(channel["consumers"]), "paused": channel["paused"] or channel["topic"] in paused_topics}
        for channel in stats["channels"]
    ]
    yield from _families("jjq_channel", _CHANNEL, channels, channel="name", topic="topic")
    runs = [
        {
            "age_seconds": (stats["at"] - run["at"]) / 1e6,
            "duration_seconds": run["took_us"] / 1e6,
            "errors": len(run["did"].get("errors", ())),
        }
        for run in filter(None, [stats["maintenance"]])
    ]
    yield from _families("jjq_maintenance", _MAINTENANCE, runs)


def _space_metrics(store: dict[str, Any]) -> Iterator[Metric]:
    for medium in ("disk", "bucket"):
        sizes = store[medium] or {}
        samples = {key.removesuffix("_bytes"): size for key, size in sizes.items()}
        yield metric_family(f"jjq_{medium}_used_bytes", f"Bytes that the store takes of its {medium}.", samples, "use")


def _job_metrics(jobs: list[dict[str, Any]]) -> Iterator[Metric]:
    rows = [
        {
            **job,
            "lag_records": job["lag"],
            "lost_records": job["lost"],
            "commit_age_seconds": job["seconds"],
            "behind": job["state"] == "behind",
        }
        for job in jobs
    ]
    labels = {"id": "id", "name": "name", "kind": "kind"}  # Prometheus reserves `job`
    yield from _families("jjq_job", _JOB, rows, **labels)
    yield from _families("jjq_job", _JOB_LAG, [row for row in rows if row["lag"] is not None], **labels)


def _reader_metrics(readers: list[dict[str, Any]]) -> Iterator[Metric]:
    rows = [reader | {"behind": reader["state"] == "behind", "lag_records": reader["lag"]} for reader in readers]
    labels = {"id": "id", "name": "name", "kind": "kind"}
    yield from _families("jjq_reader", _READER, rows, **labels)
    yield from _families("jjq_reader", _READER_LAG, [row for row in rows if row["lag"] is not None], **labels)
    problems = {
        (row["id"], row["name"], row["kind"], problem["code"]): 1 for row in rows for problem in row["problems"]
    }
    yield metric_family("jjq_reader_problem", "1 for each kind of problem that it has.", problems, *labels, "code")


def _families(prefix: str, fields: dict[str, str], rows: list[dict[str, Any]], **labels: str) -> Iterator[Metric]:
    """Yield one metric per field, with one sample per row. `labels` maps label names to keys of a row."""
    for name, description in fields.items():
        samples = {tuple(row[key] for key in labels.values()): row[name.removesuffix("_total")] for row in rows}
        yield metric_family(f"{prefix}_{name}", description, samples, *labels)
