"""Rule 5 of docs/guarantees.md: a record keeps its key, headers, timestamp, partition and order. No offset goes back.

Each record that a client saw is compared with what was written, and with the first time that any client saw it.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from tests.histories.history import SWAPS, Call, Finding, History, Kind, Read, Record, Row, View, Write

CLOCK_ERROR_MS = 5000  # the wall clock may be adjusted during a test
OTHER_TABLE = {Kind.RENAME, Kind.RECREATE, Kind.ROLL_BACK}  # these give the name to a table with other offsets


class RecordJudge:
    def __init__(self, history: History) -> None:
        self.history = history
        self.origins = {row: write for write in history.writes if not write.restores for row in write.added}
        self.restores = [write for write in history.writes if write.restores and write.kind is not Kind.ROLL_BACK]
        self.first_seen: dict[tuple[Row, str], object] = {}
        self.neighbours: set[tuple[Row, Row]] = set()

    def findings(self) -> Iterator[Finding]:
        for call in self.history.calls:
            records = [record for record in call.records if record.row in self.origins]  # rule 1 reports any others
            changes = [f"{record.row} {change}" for record in records for change in self.changes(call, record)]
            if changes:
                yield Finding(5, "changes", call, detail=str(changes[:5]))
            if isinstance(call, Read):
                yield from self.check_order(call, records)
        for run in self.history.runs.values():
            table_reads = [read for read in run if read.view is View.TABLE and read.records]
            for earlier_read, read in pairwise(table_reads):
                yield from self.check_offsets_rise(earlier_read, read)

    def check_offsets_rise(self, earlier_read: Read, read: Read) -> Iterator[Finding]:
        """Checks that no record has moved down, and that no new record has an offset that the earlier read passed."""
        period = earlier_read.began, read.ended
        if self.history.between(*period, OTHER_TABLE):
            return
        earlier_offsets = {}
        end_offsets: dict[int | None, int] = defaultdict(int)
        for record in earlier_read.records:
            if record.offset is not None:
                earlier_offsets[record.row] = record.offset
                end_offsets[record.partition] = max(end_offsets[record.partition], record.offset + 1)
        low_rows = []
        for record in read.records:
            origin = self.origins.get(record.row)
            is_new = origin is not None and origin.began > earlier_read.ended
            lowest_offset = end_offsets[record.partition] if is_new else earlier_offsets.get(record.row, 0)
            if record.offset is not None and record.offset < lowest_offset:
                low_rows.append(record.row)
        if low_rows:
            yield Finding(5, "goes back", read, detail=str(low_rows))

    def changes(self, call: Call, record: Record) -> Iterator[str]:
        row = record.row
        origin = self.origins[row]
        if record.key not in (None, row.key):
            yield f"has the key {record.key}"
        if record.headers is not None:
            own = tuple((name, value) for name, value in record.headers if not name.startswith("jjq-"))
            if own != row.headers:
                yield f"has the headers {record.headers}"
        constants = ["headers", "partition"]
        if not (self.history.is_keyed and self.was_restored(row, call)):  # that appends a new record
            constants.append("time_ms")
            if not self.history.between(origin.began, call.ended, SWAPS, other_than=origin):
                constants.append("offset")
            if record.time_ms is not None and not _is_during(record.time_ms, origin):
                yield f"has the time {record.time_ms}, but was written at {origin.clock_began_ms}"
        for name in constants:
            value = getattr(record, name)
            if value is not None and value != self.first_seen.setdefault((row, name), value):
                yield f"has the {name} {value}, but had {self.first_seen[row, name]}"

    def was_restored(self, row: Row, call: Call) -> bool:
        return any(restore.began <= call.ended and row in restore.added for restore in self.restores)

    def check_order(self, read: Read, records: list[Record]) -> Iterator[Finding]:
        if read.view is View.RECORDS and self.history.between(read.began, read.ended, SWAPS):
            return  # it may have gone back, and rule 2 judges such repeats
        first, *_ = self.history.runs[read.client, read.run]
        if read.view is View.REPLICA and self.history.between(first.began, read.ended, [Kind.ROLL_BACK]):
            return  # it may have rows of two topics, and rule 3 judges that
        if self.history.is_keyed or read.view in (View.RECORDS, View.REPLICA):
            records = [record for record in records if not self.was_restored(record.row, read)]
        records = [record for record in records if record.offset is not None]
        if not read.is_ordered:
            records.sort(key=lambda record: record.offset)
        partitions = defaultdict(list)
        for record in records:
            partitions[record.partition].append(record.row)
        pairs = [pair for rows in partitions.values() for pair in pairwise(dict.fromkeys(rows))]
        reversed_pairs = [(first, second) for first, second in pairs if self.must_precede(second, first)]
        if reversed_pairs:
            yield Finding(5, "reorders", read, detail=str(reversed_pairs))
        else:
            self.neighbours.update(pairs)

    def must_precede(self, first: Row, second: Row) -> bool:
        """Whether a row was written before another, or was earlier in their batch, or has been read before it."""
        origin = self.origins[first]
        if origin.ended < self.origins[second].began or (first, second) in self.neighbours:
            return True
        return first.n < second.n and any({first, second} <= effect.added for effect in origin.effects)


def _is_during(time_ms: int, write: Write) -> bool:
    return write.clock_began_ms - CLOCK_ERROR_MS <= time_ms <= write.clock_ended_ms + CLOCK_ERROR_MS
