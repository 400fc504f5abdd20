"""`jjq writer`: exactly-once writers, Spark queries and Delta exports."""

import contextlib
import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import click

from jjq.api.jobs import JobStats, kafka_topics_in
from jjq.base.suggestions import suggest_name
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.job_tables import job_blocks, job_document, job_warnings, source_name
from jjq.cli.parsing import Group, option
from jjq.errors import InvalidArgument, JjqError
from jjq.history.queries import topics_in
from jjq.model import WriterInfo

group = Group("writer", "Inspect Spark queries, Delta exports and other exactly-once writers.")


class WriterNotFound(JjqError):
    code = "writer_not_found"


@group.command("list", compared_in="Inspect a store", examples=["jjq writer list"])
def list_writers(cli: Invocation) -> None:
    """List Spark queries and Delta exports with their lag, and other writers."""
    with cli.open() as store:
        writers = store.writers()
        jobs = store.backend.jobs().all(None)
    jobs_by_id = {job["id"]: job for job in jobs}
    rows = [
        {
            "WRITER": writer.id,
            "QUERY": writer.query_id,
            "LAST BATCH": writer.last_batch,
            "UPDATED": output.ago(writer.updated_at),
        }
        for writer in writers
        if writer.id not in jobs_by_id
    ]
    cli.show(
        [_to_document(writer, jobs_by_id.get(writer.id)) for writer in writers],
        output.Table(rows, "no writers; `jjq push --writer ID --batch N` creates one"),
        *job_blocks(jobs),
    )


@group.command(examples=["jjq writer show loader"])
@click.argument("writer")
@option("--offsets", "Print only the value for startingOffsets, on one line for each source.")
def show(cli: Invocation, writer: str, offsets: bool) -> None:
    """Show a writer's last commit, and the offsets at which its query ended.

    WRITER is an ID, the name of a query or the location of an export.
    """
    with cli.open() as store:
        writers = store.writers()
        jobs = store.backend.jobs().all(None)
    writer_id = _find_id(writer, writers, jobs)
    writer_info = next((candidate for candidate in writers if candidate.id == writer_id), None)
    job = next((candidate for candidate in jobs if candidate["id"] == writer_id), None)
    if offsets:
        values = _required_offsets(writer, writer_info)
        cli.show(values, "\n".join(values))
    elif writer_info is not None:
        document = _to_document(writer_info, job) | {"starting_offsets": _starting_offsets(writer_info)}
        cli.show(document, *_detail_blocks(writer_info, job))
    else:
        assert job is not None
        cli.show({"id": writer_id, "job": job_document(job)}, *job_blocks([job]))


@group.command(examples=["jjq writer retire late-flights"])
@click.argument("job")
def retire(cli: Invocation, job: str) -> None:
    """Leave a query or export out of the statistics and alerts, until it commits again.

    JOB is an ID, the name of a query or the location of an export. Its commits and offsets are kept.
    """
    with cli.open() as store:
        job_id = _find_id(job, store.writers(), store.backend.jobs().all(None))
        if not store.retire_job(job_id):
            raise InvalidArgument(f"writer {job!r} is not listed as a Spark query, so there is nothing to retire")
    cli.show({"id": job_id, "retired": True}, f"job {job_id} retired; it is listed again if it commits")


@group.command(compared_in="Undo or start again", examples=["jjq writer rewind late-flights --version 7"])
@click.argument("writer")
@click.option("--version", type=int, metavar="N", required=True, help="The version to which the target was restored.")
def rewind(cli: Invocation, writer: str, version: int) -> None:
    """Make a query write the rows again that a restore has removed from its target.

    WRITER is an ID or the name of a query. Afterwards, start the query with resumeWriter and a new checkpoint. Its old
    checkpoint can no longer write.
    """
    with cli.open() as store:
        writers = store.writers()
        with contextlib.suppress(WriterNotFound):  # the rewind reports it
            writer = _find_id(writer, writers, store.backend.jobs().all(None))
        store.backend.writer_positions().rewind(writer, version)
    options = f"{writer} as resumeWriter and writerId"
    if any(_reads_kafka(candidate) for candidate in writers if candidate.id == writer):
        options = f"a new writerId, the startingOffsets that `jjq writer show {writer}` prints"
    cli.show(
        {"id": writer, "version": version},
        f"writer {writer} rewound to version {version}; start its query with {options}, and a new checkpoint",
    )


@group.command(examples=["jjq writer accept late-flights"])
@click.argument("writer")
def accept(cli: Invocation, writer: str) -> None:
    """Let a refused query continue, although its target may miss rows or get them twice.

    WRITER is the ID in the query's error. This applies only to its next commit.
    """
    with cli.open() as store:
        store.backend.writer_positions().accept(writer)
        is_known = store.backend.last_run(writer) is not None
    state = "may continue" if is_known else "has no commit, and may make its first"
    cli.show({"id": writer, "accepted": True}, f"writer {writer} {state}; restart its query")


@group.command(compared_in="Undo or start again", examples=["jjq writer reset loader --yes"])
@click.argument("writer")
@arguments.yes_option
def reset(cli: Invocation, writer: str, yes: bool) -> None:
    """Forget a writer's commits, so that its batch IDs can restart."""
    with cli.open() as store:
        writers = {info.id: info for info in store.writers()}
        if writer not in writers:
            raise WriterNotFound(
                f"there is no writer {writer!r}; {suggest_name(writer, sorted(writers)) or 'there are none'}"
            )
        last_batch = writers[writer].last_batch
        confirm(yes, f"Writer {writer} has committed up to batch {last_batch}; resent batches will be written twice.")
        store.reset_writer(writer)
    cli.show(
        output.with_instants(asdict(writers[writer]), "updated_at"),
        f"writer {writer} reset; it had committed up to batch {last_batch}",
    )


def _find_id(name: str, writers: Sequence[WriterInfo], jobs: Sequence[JobStats]) -> str:
    """Return the ID of the only writer or job with this ID or name. Retired jobs count only if no listed job
    matches.
    """
    ids = {writer.id for writer in writers} | {job["id"] for job in jobs}
    if name in ids:
        return name
    matches: list[str] = [job["id"] for job in jobs if job["name"] == name]
    if not matches:
        matches = [writer.id for writer in writers if writer.query is not None and writer.query.name == name]
    if len(matches) > 1:
        raise InvalidArgument(f"{len(matches)} jobs are named {name!r}; give one of their IDs: {', '.join(matches)}")
    if not matches:
        known_names = sorted(ids | {job["name"] for job in jobs})
        raise WriterNotFound(f"there is no writer {name!r}; {suggest_name(name, known_names) or 'there are none'}")
    return matches[0]


def _reads_kafka(writer: WriterInfo) -> bool:
    return writer.query is not None and any(map(kafka_topics_in, writer.query.source_offsets))


def _to_document(writer: WriterInfo, job: JobStats | None) -> dict[str, Any]:
    document = output.with_instants(asdict(writer), "updated_at")
    document["job"] = None if job is None else job_document(job)
    return document


def _detail_blocks(writer: WriterInfo, job: JobStats | None) -> list[output.Block]:
    summary: dict[str, object] = {
        "writer": writer.id,
        "query ID": writer.query_id,
        "last batch": writer.last_batch,
        "last commit": f"{output.instant(writer.updated_at)} ({output.ago(writer.updated_at)})",
    }
    query = writer.query
    if query is None:
        return [output.format_pairs(summary)]
    summary["name"] = query.name
    summary["application"] = query.application
    summary["application ID"] = query.application_id
    summary["dead letters"] = output.number(query.dead_letters)
    offsets = "\n".join(map(_offsets_line, query.source_offsets))
    if job is None:
        summary["state"] = "not listed"
        return [output.format_pairs(summary), offsets]
    summary["dead-letter topic"] = job["dead_letter"]
    summary["targets"] = ", ".join(job["targets"]) or None
    summary["state"] = job["state"]
    sources = [{"SOURCE": source_name(source), "LAG": output.number(source["lag"])} for source in job["sources"]]
    return [output.format_pairs(summary), output.Table(sources), job_warnings([job]), offsets]


def _why_unusable(source_offsets: str) -> str | None:
    """Return the reason that one source's offsets are no value for startingOffsets, or None if they are."""
    if kafka_topics_in(source_offsets):
        return None
    if topics_in(source_offsets) is None:
        return "it is not a jjq or Kafka source, or has no offsets yet"
    if "backlog" in json.loads(source_offsets):
        return "eventTimeOrder was reading a backlog, so no offsets divide the read records from the others"
    return None


def _offsets_line(source_offsets: str) -> str:
    reason = _why_unusable(source_offsets)
    if reason is None:
        return f"startingOffsets  {output.printable_text(source_offsets)}"
    return f"one source has no startingOffsets: {reason}"


def _starting_offsets(writer: WriterInfo) -> list[str | None]:
    if writer.query is None:
        return []
    return [None if _why_unusable(offsets) else offsets for offsets in writer.query.source_offsets]


def _required_offsets(name: str, writer: WriterInfo | None) -> list[str]:
    """Return the offsets of every source. A script must never start a query from only some of them."""
    if writer is None or writer.query is None or not writer.query.source_offsets:
        raise InvalidArgument(f"the last commit of {name!r} has no source offsets; only streaming queries record them")
    for offsets in writer.query.source_offsets:
        reason = _why_unusable(offsets)
        if reason is not None:
            raise InvalidArgument(f"a source of {name!r} has no value for startingOffsets: {reason}")
    return list(writer.query.source_offsets)
