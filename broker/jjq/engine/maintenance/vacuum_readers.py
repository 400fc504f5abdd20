"""Waits for the readers that a vacuum would strand, and names those that remain."""

import contextlib
import time
from collections.abc import Sequence

from jjq.api.jobs import HIDDEN_NAME, MaySee, reader_topics
from jjq.base.backoff import Backoff
from jjq.catalog.pipes import PipeCatalog, PipeRow
from jjq.engine.jobs.reader_list import Reader
from jjq.engine.maintenance.vacuum_plan import VacuumPlan
from jjq.engine.maintenance.vacuum_stranding import StrandedReader, check_readers
from jjq.errors import Hint, TopicDeleted, TopicInUse
from jjq.storage.context import Context

READER_WAIT_S = 30.0  # enough for two micro-batches of a stream with a trigger of ten seconds
FIRST_MOVE_S = 1.0  # a subscriber or channel that is being consumed commits within this time


class ReaderWait:
    """One vacuum's wait for its readers. The caller must hold no claim, because maintenance would wait too.

    Streams, groups and pipes commit at intervals, so they are active unless the store knows that they have stopped. Any
    other consumer is active once it has moved, and a channel also while a worker has its jobs.
    """

    def __init__(self, context: Context, *, force: bool) -> None:
        self._context = context
        self._force = force
        self._began_at: float | None = None
        self._first_positions: dict[tuple[str, str], object] = {}

    def run(self, plan: VacuumPlan, stranded_readers: Sequence[StrandedReader]) -> None:
        """Waits until the plan strands no reader, or there is no more reason to wait."""
        if self._began_at is None:
            self._began_at = time.monotonic()
        backoff = Backoff(0.05, 0.5)
        while self.is_due(stranded_readers):
            time.sleep(backoff.next())
            self._context.check_open(write=True)
            with contextlib.suppress(TopicDeleted):
                stranded_readers = check_readers(self._context, plan).stranded_readers

    def is_due(self, stranded_readers: Sequence[StrandedReader]) -> bool:
        """Whether to wait longer. One inactive reader decides a refusal, but a forced vacuum waits for the others."""
        waited_s = 0.0 if self._began_at is None else time.monotonic() - self._began_at
        if not stranded_readers or waited_s >= READER_WAIT_S:
            return False
        activity = [
            stranded.dead_letter_topic is None and self._is_active(stranded.reader, waited_s)
            for stranded in stranded_readers
        ]
        return any(activity) if self._force else all(activity)

    def _is_active(self, reader: Reader, waited_s: float) -> bool:
        if reader.job is not None:
            has_failed = reader.job.failure is not None and reader.job.failure.is_certain
            return not has_failed and reader.job.job["state"] != "behind"
        if reader.stream is not None:
            return True
        if reader.kind == "pipe":
            pipe = _find_pipe(self._context, reader.name)
            return pipe is not None and pipe.state == "running"
        if reader.kind == "group" and self._context.catalog.groups.state(reader.name).membership is not None:
            return True
        if reader.kind == "channel" and self._has_jobs_in_flight(reader):
            return True
        positions = reader.sources[0].positions
        has_moved = self._first_positions.setdefault((reader.kind, reader.name), positions) != positions
        return has_moved or waited_s < FIRST_MOVE_S

    def _has_jobs_in_flight(self, channel: Reader) -> bool:
        context = self._context
        rows = context.catalog.driver.rows(
            "first_held_jobs", topic_id=channel.sources[0].topic_id, now=context.now_us()
        )
        return any(name == channel.name and is_in_flight for name, _, _, is_in_flight in rows)


def _find_pipe(context: Context, name: str) -> PipeRow | None:
    return next((pipe for pipe in PipeCatalog(context.catalog.driver).all() if pipe.name == name), None)


def name_readers(context: Context, stranded_readers: Sequence[StrandedReader], may_see: MaySee) -> list[str]:
    """Returns the kind and name of each reader, sorted."""
    names = set()
    for reader, _ in stranded_readers:
        if reader.job is not None:
            sources, targets = reader_topics(reader.job.job)
        else:
            sources = [str(source.name) for source in reader.sources]
            pipe = _find_pipe(context, reader.name) if reader.kind == "pipe" else None
            targets = [] if pipe is None else [pipe.settings.target]
        names.add(f"{reader.kind} {repr(reader.name) if may_see(sources, targets) else HIDDEN_NAME}")
    return sorted(names)


def refusal_error(
    context: Context, name: str, stranded_readers: Sequence[StrandedReader], may_see: MaySee
) -> TopicInUse:
    users = name_readers(context, stranded_readers, may_see)
    advice = "let them catch up, or choose a longer period"
    for reader, dead_letter_topic in stranded_readers:
        if dead_letter_topic is not None:
            advice += f"; channel {reader.name!r} needs them for its dead letters, so revive and finish those"
            if may_see([name], [dead_letter_topic]):
                advice += (
                    ", or discard every letter in their topic, including those of other channels, with "
                    f"`jjq topic empty {dead_letter_topic}`"
                )
    advice += "; if they are abandoned or can start over,"
    return TopicInUse(
        f"topic {name!r} was not vacuumed, because these readers still need changes from before the period: "
        f"{', '.join(users)}",
        hint=Hint(f"{advice} pass force=True", cli=f"{advice} add --force", http=f'{advice} send "force": true'),
        topic=name,
        users=users,
    )
