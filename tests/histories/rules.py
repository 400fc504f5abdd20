"""Judges a history by the four rules in docs/guarantees.md. It calls nothing in jjq.

A write takes effect at some moment between its start and its end, so overlapping writes have several possible orders. A
read is right if any order explains it. A slow machine only makes calls overlap more, and so causes no false alarm.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.histories.guarantees import allowed
from tests.histories.history import Call, Effect, History, Kind, Read, Row, State, View, Write

STALL_S = 5  # after this long, a timeout has a real cause
SWAPS = {Kind.CORRECT, Kind.REPLACE}
NEW_NAME = {Kind.REPLACE, Kind.RENAME, Kind.RECREATE}
LOSSES = {Kind.TRIM, Kind.EMPTY, Kind.RECREATE, Kind.ROLL_BACK}
DISTURBS_CORRECTIONS = NEW_NAME | LOSSES | {Kind.ALTER, Kind.REDACT, Kind.ERASE}
NO_TOPIC = {"topic_deleted", "topic_not_found"}
NO_POSITION = NO_TOPIC | {"data_loss", "offset_out_of_range", "invalid_argument"}
NO_CONSUMER = {"subscriber_not_found", "channel_not_found", "pipe_not_found", "group_not_found", "delivery_expired"}


class Finding(NamedTuple):
    """Something that a client noticed. It breaks `rule` unless it is excused. `word` is as in the table."""

    rule: int
    word: str
    call: Call
    is_excused: bool
    detail: str = ""

    def __str__(self) -> str:
        return f"rule {self.rule}, {self.word} {self.detail}: {Call.__str__(self.call)}"


class Timeline:
    """The states that the table may have had between each start or end of a write and the next."""

    def __init__(self, writes: list[Write]) -> None:
        self._times: list[float] = [-math.inf]
        self._states: list[set[State]] = [{frozenset()}]
        worlds: set[tuple[State, frozenset[Effect]]] = {(frozenset(), frozenset())}  # with the pending effects
        events = [(at, is_end, write) for write in writes for is_end, at in enumerate((write.began, write.ended))]
        for at, is_end, write in sorted(events, key=lambda event: event[:2]):
            own = frozenset(write.effects)
            if is_end:
                worlds = {(state, rest - own) for state, rest in worlds if write.is_uncertain or not rest & own}
            elif own:
                worlds = new = {(state, rest | own) for state, rest in worlds}
                while new := {(one.apply(state), rest - {one}) for state, rest in new for one in rest} - worlds:
                    worlds = worlds | new
            self._times.append(at)
            self._states.append({state for state, _ in worlds})

    def during(self, call: Call) -> set[State]:
        first, last = bisect.bisect_left(self._times, call.began) - 1, bisect.bisect_right(self._times, call.ended)
        return set().union(*self._states[first:last])


def violations(history: History) -> list[Finding]:
    return [finding for finding in findings(history) if not finding.is_excused]


def findings(history: History) -> list[Finding]:
    return sorted(_Judge(history).findings(), key=lambda finding: finding.call.ended)


class _Judge:
    def __init__(self, history: History) -> None:
        calls = sorted(history.calls, key=lambda call: call.began)
        self.is_marked = history.is_marked
        self.attempts = [call for call in calls if isinstance(call, Write)]
        self.writes = [write for write in self.attempts if not write.error or write.is_uncertain]
        self.reads = [call for call in calls if isinstance(call, Read)]
        self.keeps_offsets_from = min((read.began for read in self.reads if read.keeps_offsets), default=math.inf)
        self.timeline = Timeline(self.writes)
        self.records = [(row, write, self.kept_until(row, write)) for write in self.writes for row in write.added]

    def findings(self) -> Iterator[Finding]:
        runs = defaultdict(list)
        for read in self.reads:
            runs[read.client, read.run].append(read)
        for run in runs.values():
            yield from self.check_run(run)
        for write in self.attempts:
            if write.error == "topic_in_use":
                yield Finding(4, "blocks", write, self.is_blocked(write))
            elif write.error:
                yield Finding(4, "fails", write, _has_stalled(write) or self.explains_write(write))

    def between(self, began: float, ended: float, kinds: Iterable[Kind] = Kind) -> list[Write]:
        return [write for write in self.writes if write.overlaps(began, ended) and write.kind in kinds]

    def words(self, read: Read, writes: list[Write]) -> set[str]:
        kinds = {write.kind for write in writes}
        marks = {self.is_marked, self.is_marked or self.keeps_offsets_from <= read.ended}
        words = set().union(*(allowed(read.guarantee, kind, is_marked) for kind in kinds for is_marked in marks))
        words.update(self.combined_words(read, writes))
        return words | {"error", "repeats"} if "wrong" in words else words

    def combined_words(self, read: Read, writes: list[Write]) -> Iterator[str]:
        """The combinations of operations that the page lists below its table."""
        kinds, if_recreated = {write.kind for write in writes}, allowed(read.guarantee, Kind.RECREATE, True)
        for undo in (write for write in writes if write.restores):
            if undo.kind is Kind.ROLL_BACK and self.has_run("recreate", undo.since, undo.ended):
                yield from if_recreated
            if (
                "wrong" in if_recreated
                and read.view is View.RECORDS
                and self.has_run("add_partition", undo.since, undo.ended)
            ):
                yield "wrong" if self.has_run("add_partition", undo.began, read.ended) else "error"
        if read.guarantee == "HTTP cursor" and kinds >= {Kind.CORRECT, Kind.RENAME}:
            yield "error"
        if read.guarantee == "Kafka, with a group":
            own = (other for other in self.reads if (other.client, other.run) == (read.client, read.run))
            recent = [*[other for other in own if other.began < read.began and not other.error][-2:], read]
            if any(self.has_run("recreate", other.began, other.ended) for other in recent[-2:]):
                yield "wrong"
            if Kind.CORRECT in kinds and self.has_run("add_partition", recent[0].began, read.ended):
                yield "repeats"

    def has_run(self, operation: str, began: float, ended: float) -> bool:
        return any(write.name == operation for write in self.between(began, ended))

    def kept_until(self, row: Row, origin: Write) -> float:
        """The first moment at which a record may be gone. A later record with its key does not remove it."""
        later = (write for write in self.between(origin.began, math.inf, SWAPS | LOSSES) if write is not origin)
        return min((write.began for write in later if any(e.removes(row) for e in write.effects)), default=math.inf)

    def check_run(self, run: list[Read]) -> Iterator[Finding]:
        """Checks the calls that a reader made from one starting position."""
        first = last = None  # of those that succeeded
        seen: Counter[Row] = Counter()
        waived: set[Row] = set()
        for read in run:
            held = {View.PAST: first, View.REPLICA: last or run[0], View.RECORDS: last or run[0]}.get(read.view) or read
            passed = self.between(held.began if read.since is None else min(held.began, read.since), read.ended)
            if read.view is View.RECORDS:
                yield from self.check_delivered(read, passed, seen)
            if read.error:
                yield Finding(4, "error", read, _has_stalled(read) or self.explains_read(read, passed))
                continue
            first, last = first or read, read
            if read.view is View.RECORDS:
                yield from self.check_complete(read, first, passed, seen, waived)
            else:
                yield from self.check_state(read, first)
            yield from self.check_redactions(read, first)

    # Rules 1 and 3

    def check_state(self, read: Read, first: Read) -> Iterator[Finding]:
        rule, rows = 3 if read.view is View.REPLICA else 1, frozenset(read.rows)
        is_repeat = read.view is View.PAST and read is not first
        states = {frozenset(first.rows)} if is_repeat else self.timeline.during(read)
        twice = [row for row, count in Counter(read.rows).items() if count > 1]
        if rows in states and not twice:
            return
        if read.view is View.BACKUP:
            pushes = [e for write in self.between(read.began, read.ended, [Kind.PUSH]) for e in write.effects]
            for state in states:
                if not twice and all(any(row in e.added or e.removes(row) for e in pushes) for row in rows ^ state):
                    return
        passed = self.between(first.began, read.ended)
        unnoticed = [e for write in passed if "stale" in self.words(read, [write]) for e in write.effects]
        for state in states:
            if not twice and state <= rows and all(any(e.removes(row) for e in unnoticed) for row in rows - state):
                yield Finding(rule, "stale", read, True)
                return
        nearest = min(states, key=lambda state: len(state ^ rows))
        detail = f"lacks {sorted(nearest - rows)}, adds {sorted(rows - nearest) + twice}"
        yield Finding(rule, "wrong" if nearest - rows else "stale", read, "wrong" in self.words(read, passed), detail)

    def check_redactions(self, read: Read, first: Read) -> Iterator[Finding]:
        redactions = [write for write in self.attempts if write.redacted and write.began <= read.ended]
        if wrong := read.erased.difference(*(write.redacted for write in redactions)):
            yield Finding(1, "erases", read, False, str(wrong))
        for write in redactions:
            shown = write.redacted.intersection(read.rows) - read.erased
            is_undone = write.error or self.between(write.ended, read.ended, [Kind.ROLL_BACK])
            is_restored = any(later.restores for later in self.between(write.ended, read.ended))
            may_be_replaced = (read.view is View.PAST or is_restored) and self.between(0, write.ended, SWAPS)
            if shown and write.ended < read.began and not (is_undone or may_be_replaced):
                is_copy = first.began <= write.ended and "stale" in self.words(read, [write])
                yield Finding(3 if read.view is View.REPLICA else 1, "stale", read, is_copy, f"values of {set(shown)}")

    # Rule 2

    def check_delivered(self, read: Read, passed: list[Write], seen: Counter[Row]) -> Iterator[Finding]:
        earlier = self.between(0, read.ended, set(Kind) - {Kind.ROLL_BACK})
        written = Counter(row for write in earlier for row in write.added)
        if unknown := [row for row in read.rows if row not in written]:
            yield Finding(1, "invents", read, False, str(unknown))
        repeated = []
        for row in read.rows:  # a restore writes a row again
            if seen[row] < written[row]:
                seen[row] += 1
            elif row in written:
                repeated.append(row)
        if repeated:
            yield Finding(2, "repeats", read, "repeats" in self.words(read, passed), str(repeated))

    def check_complete(
        self, read: Read, first: Read, passed: list[Write], seen: Counter[Row], waived: set[Row]
    ) -> Iterator[Finding]:
        may_skip, missing = "wrong" in self.words(read, passed), defaultdict(list)
        for row, write, kept_until in self.records:
            if row in seen or row in waived or write.is_uncertain or write.began > read.ended:
                continue
            is_later = not read.from_end or (write.began > first.ended and not write.restores)
            is_omitted = write.ended >= first.began and "omits" in self.words(read, [write])
            is_due = is_later and write.ended < read.began and read.ended < kept_until
            if is_due:
                missing["omits" if is_omitted else "wrong"].append(row)
            if is_due or may_skip:
                waived.add(row)
        for word, rows in missing.items():
            yield Finding(2, word, read, may_skip or word == "omits", f"lacks {sorted(rows)}")

    # Rule 4

    def explains_read(self, read: Read, passed: list[Write]) -> bool:
        if read.error == "schema_mismatch" and read.guarantee.startswith("Spark stream"):
            return any(undo.restores and self.has_run("add_column", undo.since, undo.ended) for undo in passed)
        if read.error not in NO_POSITION | NO_CONSUMER:
            return False
        during = {write.kind for write in self.between(read.began, read.ended)}
        return bool(
            "error" in self.words(read, passed)
            or during & (LOSSES | {Kind.RENAME})
            or (read.error in NO_TOPIC and during & (SWAPS if read.binds_handle else {Kind.REPLACE}))
            or (read.error in {"data_loss", "topic_deleted"} and self.may_lack_replaced_topic(read, passed))
        )

    def may_lack_replaced_topic(self, call: Call, passed: list[Write]) -> bool:
        """Only the latest replaced topic is sure to be kept, except for a read that is running."""
        swaps = [write for write in passed if write.kind in SWAPS]
        is_erased = any(write.kind is Kind.ERASE for write in passed)
        needs_it = isinstance(call, Write) or call.view is View.PAST or "omits" in self.words(call, swaps)
        if needs_it:
            return len(swaps) > (0 if is_erased else 1)
        return is_erased and any(swap.overlaps(call.began, call.ended) for swap in swaps)

    def explains_write(self, write: Write) -> bool:
        others = [other for other in self.between(write.began, write.ended) if other is not write]
        during = {other.kind for other in others}
        passed = self.between(write.since or write.began, write.ended)
        if write.restores and write.error in {"data_loss", "invalid_argument"}:
            return any(other.kind in LOSSES for other in passed) or self.may_lack_replaced_topic(write, passed)
        if write.error == "data_loss":  # `empty` removes the records before it notes why
            return write.kind in {Kind.CORRECT, Kind.EDIT} and Kind.EMPTY in during
        if write.error == "commit_conflict" and write.kind is Kind.REPLACE:
            return bool(during - {Kind.UPKEEP}) or self.may_get_mark(write)
        if write.error == "commit_conflict":  # no two clients correct the same rows
            return write.kind in {Kind.CORRECT, Kind.EDIT} and bool(during & DISTURBS_CORRECTIONS)
        if write.error in NO_TOPIC:
            return bool(
                any(other.kind in NEW_NAME for other in passed)
                or (write.kind in SWAPS and during & {Kind.ERASE, Kind.REDACT})
                or during >= {Kind.CORRECT, Kind.ERASE}
                or (write.kind in {Kind.EMPTY, Kind.REDACT} and Kind.CORRECT in during)
            )
        return write.error in {"schema_mismatch", "staged_file_missing"} and Kind.REPLACE in during

    def may_get_mark(self, write: Write) -> bool:
        marking = (read for read in self.reads if read.keeps_offsets)
        return not self.is_marked and any(read.overlaps(write.began, write.ended) for read in marking)

    def is_blocked(self, write: Write) -> bool:
        """Whether a consumer exists that blocks the write, or that may not have read a row that it removes."""
        kind = Kind.REPLACE if write.kind in NEW_NAME else write.kind
        matches = (origin for row, origin, _ in self.records if any(effect.removes(row) for effect in write.effects))
        written = max((origin.ended for origin in matches if origin.began <= write.ended), default=0)
        for client in {read.client for read in self.reads if read.began <= write.ended}:
            reads = [read for read in self.reads if read.client == client and read.began <= write.ended]
            words = allowed(reads[0].guarantee, kind, self.is_marked)
            current = (read for read in reads if read.run == reads[-1].run and not read.error)
            has_read = any(written < read.began and read.ended < write.began for read in current)
            if "blocks" in words or ("waits" in words and not has_read):
                return True
        return False


def _has_stalled(call: Call) -> bool:
    return (call.is_retryable or call.is_uncertain) and call.ended - call.began > STALL_S
