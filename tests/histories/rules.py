"""Judges a history by the rules in docs/guarantees.md. It calls nothing in jjq.

A read is right if any order of the overlapping writes explains it. A slow machine only makes calls overlap more, and so
causes no false alarm. Whatever else a client notices needs a cell of that page's table, or an entry in `excuses.py`.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.histories.excuses import Case, find_excuse
from tests.histories.guarantees import allowed, permits
from tests.histories.history import (
    KILLED,
    LOSSES,
    NEW_NAME,
    SWAPS,
    Finding,
    History,
    Kind,
    Read,
    Row,
    State,
    View,
    Write,
)
from tests.histories.record_rules import RecordJudge
from tests.histories.timeline import Timeline

IN_TABLE = "the table"


def violations(history: History) -> list[Finding]:
    return [finding for finding in findings(history) if not finding.excuse]


def findings(history: History) -> list[Finding]:
    found = [*_Judge(history).findings(), *RecordJudge(history).findings()]
    return sorted(found, key=lambda finding: finding.call.ended)


def check(history: History) -> None:
    """Fails if a history breaks a rule, and then prints all its calls."""
    found = violations(history)
    if found:
        print(history)
    assert not found, "\n".join(map(str, found[:10]))


class _Judge:
    def __init__(self, history: History) -> None:
        self.history = history
        self.timeline = Timeline(history)
        self.records = [(row, write, self.kept_until(row, write)) for write in history.writes for row in write.added]
        self.origins = {row: write for write in history.writes if not write.restores for row in write.added}

    def findings(self) -> Iterator[Finding]:
        for run in self.history.runs.values():
            yield from self.check_run(run)
        for write in self.history.attempts:
            if write.error == "topic_in_use":
                yield Finding(4, "blocks", write, excuse=IN_TABLE if self.is_blocked(write) else None)
            elif write.error and write.error != KILLED:
                passed = self.history.between(write.since or write.began, write.ended, other_than=write)
                yield self.judged(Finding(4, "fails", write), passed)

    def judged(self, finding: Finding, passed: list[Write]) -> Finding:
        """Returns the finding with its excuse, if the writes that its client has passed give it one."""
        if isinstance(finding.call, Read) and permits(self.words(finding.call, passed), finding):
            return finding._replace(excuse=IN_TABLE)
        return finding._replace(excuse=find_excuse(Case(self.history, finding, passed)))

    def words(self, read: Read, writes: list[Write]) -> set[str]:
        """Returns the words in a reader's cells for these writes."""
        kinds = {write.kind for write in writes}
        return set().union(*(allowed(read.guarantee, kind, self.history.is_keyed) for kind in kinds))

    def kept_until(self, row: Row, origin: Write) -> float:
        """Returns the first moment at which a record may be gone. A later record with its key does not remove it."""
        later = self.history.between(origin.began, math.inf, SWAPS | LOSSES, other_than=origin)
        return min((write.began for write in later if write.removes(row)), default=math.inf)

    def check_run(self, run: list[Read]) -> Iterator[Finding]:
        """Checks the calls that a reader made from one starting position."""
        first = last = None  # of those that succeeded
        seen: Counter[Row] = Counter()
        waived: set[Row] = set()
        for read in run:
            held = {View.PAST: first, View.REPLICA: last or run[0], View.RECORDS: last or run[0]}.get(read.view) or read
            since = held.began if read.since is None else min(held.began, read.since)
            passed = self.history.between(since, read.ended)
            if read.view is View.RECORDS:
                yield from self.check_delivered(read, passed, seen)
            yield from self.check_removals_come_first(read)
            if read.error:
                yield self.judged(Finding(4, "error", read), passed)
                continue
            first = first or read
            last = read
            if read.view is View.RECORDS:
                yield from self.check_complete(read, first, passed, seen, waived)
            else:
                yield from self.check_state(read, first)
            yield from self.check_redactions(read, first)

    # Rules 1 and 3

    def check_state(self, read: Read, first: Read) -> Iterator[Finding]:
        rule = 3 if read.view is View.REPLICA else 1
        rows = frozenset(read.rows)
        is_repeat = read.view is View.PAST and read is not first
        states = {frozenset(first.rows)} if is_repeat else self.states_for(read)
        twice = [row for row, count in Counter(read.rows).items() if count > 1]
        if rows in states and not twice:
            return
        passed = self.history.between(first.began, read.ended)
        unnoticed = [write for write in passed if "stale" in self.words(read, [write])]
        current = {row for row in rows if not any(write.removes(row) for write in unnoticed)}
        is_restored = current.isdisjoint(twice) and any(write.restores for write in passed)  # beside its stale copy
        if (not twice or is_restored) and any(current <= state <= rows for state in states):
            yield Finding(rule, "stale", read, excuse=IN_TABLE)
            return
        nearest = min(states, key=lambda state: len(state ^ rows))
        detail = f"lacks {sorted(nearest - rows)}, adds {sorted(rows - nearest) + twice}"
        finding = self.judged(Finding(rule, "wrong", read, detail), passed)
        if nearest <= rows and not twice:
            finding = finding._replace(word="stale")
        yield finding

    def check_removals_come_first(self, read: Read) -> Iterator[Finding]:
        """Checks that a feed removes none of a correction's old rows after it has given one of the new rows."""
        if self.history.is_keyed:
            return
        begun: set[Write] = set()  # the corrections whose new rows have come
        added: set[Row] = set()
        late_rows = []
        for row, is_removal in read.changes:
            origin = self.origins.get(row)
            if origin is None:  # the replica then differs from the table
                continue
            if not is_removal:
                if begun:  # a restore may have brought it back
                    added.add(row)
                if origin.kind in SWAPS and not self.was_restored(row, read):
                    begun.add(origin)
            elif row not in added and any(write.removes(row) and origin.ended < write.began for write in begun):
                late_rows.append(row)
        if late_rows:
            yield Finding(3, "removes late", read, str(late_rows))

    def was_restored(self, row: Row, read: Read) -> bool:
        return any(write.restores and row in write.added for write in self.history.between(0, read.ended))

    def states_for(self, read: Read) -> set[State]:
        """Returns the possible states during a read. Retention that is running may have removed only some of its rows."""
        running = [write for write in self.history.between(read.began, read.ended) if write.is_gradual]
        expired = {row for write in running for effect in write.effects for row in effect.removed}.difference(read.rows)
        return {state - expired for state in self.timeline.during(read)}

    def check_redactions(self, read: Read, first: Read) -> Iterator[Finding]:
        redactions = [
            write for write in self.history.attempts if write.kind is Kind.REDACT and write.began <= read.ended
        ]
        erased = {record.row for record in read.records if record.is_erased}
        intact = {record.row for record in read.records if record.is_erased is False}
        redacted_ids = frozenset().union(*(write.redacted_ids for write in redactions))
        wrongly_erased = {row for row in erased if row.id not in redacted_ids}
        wrongly_erased.difference_update(*(write.redacted for write in redactions))
        if wrongly_erased:
            yield Finding(5, "erases", read, str(wrongly_erased))
        for write in redactions:
            shown = intact & write.redacted
            is_undone = write.error or self.history.between(write.ended, read.ended, [Kind.ROLL_BACK])
            if shown and write.ended < read.began and not is_undone:
                rule = 3 if read.view is View.REPLICA else 1
                finding = Finding(rule, "stale", read, f"values of {shown}")
                yield self.judged(finding, [write] if first.began <= write.ended else [])

    # Rule 2

    def check_delivered(self, read: Read, passed: list[Write], seen: Counter[Row]) -> Iterator[Finding]:
        earlier = self.history.between(0, read.ended, set(Kind) - {Kind.ROLL_BACK})
        written = Counter(row for write in earlier for row in write.added)
        unknown = [row for row in read.rows if row not in written]
        if unknown:
            yield Finding(1, "invents", read, str(unknown))
        repeated = []
        for row in read.rows:  # a restore writes a row again
            if seen[row] < written[row]:
                seen[row] += 1
            elif row in written:
                repeated.append(row)
        if repeated:
            yield self.judged(Finding(2, "repeats", read, str(repeated)), passed)

    def check_complete(
        self, read: Read, first: Read, passed: list[Write], seen: Counter[Row], waived: set[Row]
    ) -> Iterator[Finding]:
        skip = self.judged(Finding(2, "wrong", read), passed)
        started_at = self.history.runs[read.client, read.run][0].began  # a failed read can also take a position
        missing = defaultdict(list)
        for row, write, kept_until in self.records:
            if row in seen or row in waived or write.is_uncertain or write.began > read.ended:
                continue
            is_later = not read.from_end or (write.began > first.ended and not write.restores)
            is_omitted = write.ended >= started_at and "omits" in self.words(read, [write])
            is_due = is_later and write.ended < read.began and read.ended < kept_until
            if is_due:
                missing["omits" if is_omitted else "wrong"].append(row)
            if is_due or skip.excuse:
                waived.add(row)
        for word, rows in missing.items():
            yield Finding(2, word, read, f"lacks {sorted(rows)}", IN_TABLE if word == "omits" else skip.excuse)

    # Rule 4

    def is_blocked(self, write: Write) -> bool:
        """Whether a consumer exists that blocks the write, or that may not have read a row that it removes."""
        kind = Kind.RENAME if write.kind in NEW_NAME - {Kind.REPLACE} else write.kind
        matches = (origin for row, origin, _ in self.records if write.removes(row))
        written = max((origin.ended for origin in matches if origin.began <= write.ended), default=0)
        begun = [read for read in self.history.reads if read.began <= write.ended]
        for last in {read.client: read for read in begun}.values():
            words = allowed(last.guarantee, kind)
            current = (read for read in self.history.runs[last.client, last.run] if not read.error)
            has_read = any(written < read.began and read.ended < write.began for read in current)
            if "blocks" in words or ("waits" in words and not has_read):
                return True
        return False
