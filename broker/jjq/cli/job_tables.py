"""The text and JSON of Spark queries, Delta exports and other readers, for every command that lists them."""

from collections.abc import Mapping, Sequence
from typing import Any

from jjq.api.jobs import JobStats, ReaderStats
from jjq.cli import output

_MAX_NAMES = 3  # in one cell


def job_document(job: JobStats) -> JobStats:
    return output.with_instants(job, "committed_at")


def job_blocks(jobs: Sequence[JobStats]) -> list[output.Block]:
    """Lay out a table of queries, a table of exports, and their warnings."""
    sorted_jobs = sorted(jobs, key=lambda job: (job["name"], job["id"]))
    return [
        output.Table([_query_row(job) for job in sorted_jobs if job["kind"] == "query"]),
        output.Table([_export_row(job) for job in sorted_jobs if job["kind"] == "export"]),
        job_warnings(sorted_jobs),
    ]


def reader_blocks(readers: Sequence[ReaderStats], empty_message: str) -> list[output.Block]:
    """Lay out a table of readers of any kind, and a line for each problem."""
    rows = [
        {
            "NAME": reader["name"],
            "KIND": reader["kind"],
            "SOURCES": _join_names([source_name(source) for source in reader["sources"]]),
            "TARGETS": _join_names(reader["targets"]),
            "LAG": output.number(reader["lag"]),
            "WAITING": output.format_seconds(reader["waiting_seconds"]) if reader["waiting_seconds"] else None,
            "DEAD": output.number(reader["dead"] or None),
            "STATE": _state_text(reader),
        }
        for reader in readers
    ]
    problems = [
        f"{reader['kind']} {reader['name']}: {problem['message']}"
        for reader in readers
        for problem in reader["problems"]
    ]
    return [output.Table(rows, empty_message), "\n".join(map(output.printable_text, problems))]


def _state_text(reader: ReaderStats) -> str:
    """Return the first problem, which is the state unless that is `ok`."""
    code: str = reader["problems"][0]["code"] if reader["problems"] else reader["state"]
    return code.replace("_", " ")


def job_warnings(jobs: Sequence[JobStats]) -> str:
    lines = []
    for job in jobs:
        if job["lost"]:
            lost_records = output.count(job["lost"], "record was", "records were")
            lines.append(f"warning: {lost_records} deleted before query {job['name']} read them")
        if job["outdated"]:
            lines.append(f"warning: {job['location']} has rows that were since corrected or erased; export it again")
    return "\n".join(map(output.printable_text, lines))


def source_name(source: Mapping[str, Any]) -> str:
    if source["kind"] == "topic":
        return str(source["topic"])
    if source["topic"] is None:
        return f"({source['kind']})"
    return f"{source['topic']} ({source['kind']})"


def _query_row(job: JobStats) -> dict[str, object]:
    return {
        "SPARK QUERY": job["name"],
        "SOURCES": _join_names([source_name(source) for source in job["sources"]]),
        "TARGETS": _join_names(job["targets"]),
        "LAG": output.number(job["lag"]),
        "DEAD": output.number(job["dead"]),
        "COMMITTED": f"{output.format_seconds(job['seconds'])} ago",
        "STATE": job["state"],
        "WRITER": job["id"],
    }


def _export_row(job: JobStats) -> dict[str, object]:
    (source,) = job["sources"]
    return {
        "DELTA EXPORT": job["location"],
        "TOPIC": source["topic"],
        "LAG": output.number(job["lag"]),
        "LAST RUN": f"{output.format_seconds(job['seconds'])} ago",
        "STATE": job["state"],
        "ID": job["id"],
    }


def _join_names(names: Sequence[str]) -> str | None:
    first_names = ", ".join(names[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        return f"{first_names} and {len(names) - _MAX_NAMES:,} more"
    return first_names or None
