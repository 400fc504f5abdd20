"""Everything that the rules accept although the table in docs/guarantees.md does not list it.

Each excuse is named by its sentence on that page, so users hear of it. If a history fails, fix jjq rather than add one.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from tests.histories.guarantees import allowed, permits
from tests.histories.history import (
    LOSSES,
    NEW_NAME,
    NO_POSITION,
    NO_TOPIC,
    SWAPS,
    Finding,
    History,
    Kind,
    Read,
    View,
    Write,
)

STALL_S = 5  # after this long, a timeout has a real cause
CORRECTIONS = {Kind.CORRECT, Kind.EDIT}


@dataclass
class Case:
    """A finding that needs an excuse. `passed` has the writes since the client took its handle or position."""

    history: History
    finding: Finding
    passed: list[Write]

    def __post_init__(self) -> None:
        self.call = self.finding.call
        self.overlapping = self.history.between(self.call.began, self.call.ended, other_than=self.call)
        self.undoings = [write for write in self.passed if write.restores]

    def overlaps(self, *kinds: Kind) -> bool:
        return any(write.kind in kinds for write in self.overlapping)

    def has_passed(self, *kinds: Kind) -> bool:
        return any(write.kind in kinds for write in self.passed)

    def undoes(self, undo: Write, operation: str) -> bool:
        return self.history.has_run(operation, undo.since, undo.ended)

    def may_lack_replaced_topic(self) -> bool:
        """Whether the topic of the position may be gone. No history runs for a day, or has 200 swaps."""
        swaps = [write for write in self.passed if write.kind in SWAPS]
        erasures = [write for write in self.passed if write.kind is Kind.ERASE]
        return any(swap.began <= erasure.ended for swap in swaps for erasure in erasures)

    @property
    def is_feed(self) -> bool:
        return "feed" in self.call.guarantee.lower()

    def latest_reads(self, count: int) -> list[Read]:
        """Returns the call, after that many of its reader's successful ones."""
        run = self.history.runs[self.call.client, self.call.run]
        earlier = [read for read in run if read.began < self.call.began and not read.error]
        return [*earlier[-count:], self.call]


EXCUSES: dict[str, Callable[[Case], bool]] = {}


def excuse(sentence: str, call: type | tuple[type, ...], symptoms: Collection[str] | None = None):
    """Registers an excuse for a kind of call, and for some error codes or words of findings."""

    def add(applies):
        def check(case):
            has_symptom = symptoms is None or case.finding.symptom in symptoms
            return isinstance(case.call, call) and has_symptom and applies(case)

        EXCUSES[sentence] = check
        return applies

    return add


def find_excuse(case: Case) -> str | None:
    return next((sentence for sentence, applies in EXCUSES.items() if applies(case)), None)


@excuse("Any call can fail if the store stalls, or if its broker dies", (Read, Write))
def no_answer(case):
    call = case.call
    if case.finding.rule != 4 or not (call.is_retryable or call.is_uncertain):
        return False
    return call.ended - call.began > STALL_S or case.has_passed(Kind.KILL_BROKER)


# Writers


@excuse("Corrections of the same rows conflict", Write, {"commit_conflict"})
def same_rows(case):
    rivals = [write for write in case.overlapping if write.kind in CORRECTIONS]
    return any(rival.removed_ids & case.call.removed_ids for rival in rivals)


@excuse("A correction conflicts with a change of the whole topic", Write, {"commit_conflict"})
def changed_topic(case):
    return case.call.kind in CORRECTIONS and case.overlaps(*NEW_NAME, *LOSSES, Kind.ALTER, Kind.REDACT, Kind.ERASE)


@excuse("A replacement conflicts with any other write, unless it is a forced revert", Write, {"commit_conflict"})
def busy_topic(case):
    if case.call.kind is not Kind.REPLACE or case.call.is_forced:
        return False
    return case.overlaps(*set(Kind) - {Kind.UPKEEP})


@excuse("A write fails if its topic was replaced, renamed or deleted", Write, NO_TOPIC)
def old_handle(case):
    return case.has_passed(*NEW_NAME)


@excuse("A write fails if a replacement removes its columns", Write, {"schema_mismatch", "staged_file_missing"})
def replaced_columns(case):
    return case.overlaps(Kind.REPLACE)


@excuse(
    "A write can fail if its topic is corrected and then erased meanwhile", Write, {*NO_TOPIC, "staged_file_missing"}
)
def erased_during_write(case):
    return case.overlaps(Kind.CORRECT) and case.overlaps(Kind.ERASE, Kind.EMPTY)


@excuse("A restore fails if its records have been removed", Write, {"data_loss", "invalid_argument"})
def restore_of_removed_records(case):
    return case.call.restores and case.has_passed(*LOSSES)


@excuse("A restore fails if its replaced topic is no longer kept", Write, {"data_loss", "invalid_argument"})
def restore_of_erased_topic(case):
    return case.call.restores and case.may_lack_replaced_topic()


# Reads that are running


@excuse("A running read can fail if its records are removed", Read, NO_POSITION)
def removed_during_read(case):
    return case.overlaps(*LOSSES)


@excuse("A running read can fail if its topic is renamed", Read, NO_POSITION)
def renamed_during_read(case):
    return case.overlaps(Kind.RENAME_BACK)


@excuse("A read can fail if its topic was replaced after the reader opened it", Read, NO_TOPIC)
def replaced_during_read(case):
    return case.overlaps(Kind.REPLACE)


@excuse("A handle of a corrected topic refuses most calls until its next push or read", (Read, Write), NO_TOPIC)
def corrected_during_call(case):
    return case.call.binds_handle and case.overlaps(Kind.CORRECT)


@excuse("A running read can fail if its topic is replaced and then erased", Read, {"data_loss", "topic_deleted"})
def erased_during_read(case):
    return case.overlaps(*SWAPS) and case.has_passed(Kind.ERASE)


# Saved positions


@excuse(
    "A read of an earlier table fails if its replaced topic is no longer kept", Read, {"data_loss", "topic_deleted"}
)
def read_of_erased_topic(case):
    finishes_replaced_topic = case.is_feed or "omits" in allowed(case.call.guarantee, Kind.REPLACE)
    return (case.call.view is View.PAST or finishes_replaced_topic) and case.may_lack_replaced_topic()


@excuse("A feed from `earliest` fails if it ends before the latest correction", Read, {"data_loss"})
def end_before_earliest(case):
    is_first_read = case.latest_reads(1) == [case.call]
    has_fixed_end = case.call.guarantee in ("Feed from a time", "Feed from a read point")
    return has_fixed_end and is_first_read and case.overlaps(*SWAPS)


@excuse("A feed from a time fails too if it crosses a correction or replacement", Read, {"data_loss"})
def trimmed_across_swap(case):
    return case.call.guarantee == "Feed from a time" and case.has_passed(*SWAPS) and case.has_passed(Kind.TRIM)


@excuse("Undoing a new column stops a Spark stream or a feed", Read, {"schema_mismatch"})
def undone_column(case):
    is_stream = case.call.guarantee.startswith("Spark stream")
    return (is_stream or case.is_feed) and any(case.undoes(undo, "add_column") for undo in case.undoings)


@excuse("Rolling back a recreation or a rename counts as another", Read)
def undone_recreation(case):
    for undo in case.undoings:
        for write in case.history.between(undo.since, undo.ended, {Kind.RECREATE, Kind.RENAME}):
            if undo.kind is Kind.ROLL_BACK and permits(allowed(case.call.guarantee, write.kind), case.finding):
                return True
    return False


@excuse("A partition that a replacement removes counts as deleted", Read)
def undone_partition(case):
    if case.call.view is not View.RECORDS:
        return False
    return permits({"error"}, case.finding) and any(case.undoes(undo, "add_partition") for undo in case.undoings)


@excuse("A Kafka group counts as having no group if it commits without an epoch during a recreation", Read)
def commit_without_epoch(case):
    if case.call.guarantee != "Kafka, with a group" or not permits({"wrong"}, case.finding):
        return False
    return any(case.history.has_run("recreate", read.began, read.ended) for read in case.latest_reads(1))


@excuse("A Kafka group counts as having no group in a partition where it has never committed", Read, {"repeats"})
def uncommitted_partition(case):
    if case.call.guarantee != "Kafka, with a group" or not case.has_passed(Kind.CORRECT):
        return False
    earliest, *_ = case.latest_reads(2)
    return case.history.has_run("add_partition", earliest.began, case.call.ended)


@excuse("A Kafka reader with epochs takes a topic that was renamed and renamed back for a new one", Read, {"data_loss"})
def epoch_of_rename(case):
    return case.call.guarantee == "Kafka, with epochs" and case.has_passed(Kind.RENAME_BACK)


@excuse("A Kafka reader with epochs can miss a rollback within seconds of other changes", Read)
def reused_epoch(case):
    """An epoch is a time in seconds. After a recovery, quick changes take it ahead of the clock."""
    if case.call.guarantee != "Kafka, with epochs" or not permits({"wrong"}, case.finding):
        return False
    for write in case.passed:
        recent = case.history.between(write.began - 10, write.began, {*SWAPS, *NEW_NAME, Kind.ROLL_BACK}, write)
        has_new_partition = case.history.has_run("add_partition", write.began, case.call.ended)
        if recent and write.kind is Kind.ROLL_BACK:
            return True
        if recent and has_new_partition and write.kind in (Kind.RENAME, Kind.RECREATE):
            return True
    return False
