"""Prometheus metrics of this process's own work. Brokers and `jjq maintain --follow` both serve them."""

from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from jjq.base import activity

_BUCKET = {
    "count": ("jjq_bucket_requests_total", "Requests to object storage."),
    "errors": ("jjq_bucket_errors_total", "Requests to object storage that failed or were throttled."),
    "bytes": ("jjq_bucket_bytes_total", "Bytes read from or written to object storage."),
}
_SNAPSHOTS = {
    "count": ("jjq_snapshot_builds_total", "Snapshots written, one for each partition."),
    "errors": ("jjq_snapshot_errors_total", "Builds that failed."),
    "bytes": ("jjq_snapshot_bytes_total", "Size of the snapshots written."),
    "seconds": ("jjq_snapshot_seconds_total", "Time in builds that have ended."),
    "running": ("jjq_snapshot_builds_running", "Builds in progress."),
}
_MAINTENANCE = {
    "count": ("jjq_maintenance_attempts_total", "Times that this process has checked for due maintenance."),
    "errors": (
        "jjq_maintenance_failures_total",
        "Attempts that could not use the store, or whose last run had errors.",
    ),
}


class ProcessMetrics(Collector):
    def collect(self) -> Iterator[Metric]:
        for field, (name, description) in _BUCKET.items():
            samples = {operation: counter.totals[field] for operation, counter in activity.BUCKET.items()}
            yield metric_family(name, description, samples, "operation")
        for field, (name, description) in _SNAPSHOTS.items():
            yield metric_family(name, description, {(): activity.SNAPSHOTS.totals[field]})
        for field, (name, description) in _MAINTENANCE.items():
            yield metric_family(name, description, {(): activity.MAINTENANCE.totals[field]})


def child_metrics() -> Iterator[Metric]:
    """Yield the metrics of a broker's child processes. Their work is part of the broker's `ProcessMetrics`."""
    totals = activity.CHILDREN.totals
    yield metric_family("jjq_child_processes", "Processes for busy pipes and maintenance.", {(): totals["running"]})
    yield metric_family(
        "jjq_child_failures_total", "Child processes that died, hung or did not start.", {(): totals["errors"]}
    )


def metric_family(name: str, description: str, samples: Mapping[Any, float | None], *labels: str) -> Metric:
    """Build a metric from values keyed by one label value or a tuple of them. Unknown values are omitted."""
    metric = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(name, description, labels=labels)
    for key, value in samples.items():
        if value is not None:
            metric.add_metric([key] if isinstance(key, str) else key, value)
    return metric
