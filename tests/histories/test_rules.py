"""The rules reject each kind of wrong history, and accept its right neighbour."""

import pytest

from tests.histories.excuses import EXCUSES
from tests.histories.guarantees import PAGE
from tests.histories.history import Change, Effect, History, Kind, Read, Record, Row, View, Write
from tests.histories.rules import violations

A, B, C = (Row(n, n) for n in range(3))
READERS = {
    "table": (View.TABLE, "Current table"),
    "past": (View.PAST, "Table at a version"),
    "feed": (View.REPLICA, "Feed from a read point"),
    "kafka": (View.RECORDS, "Kafka, without a group"),
    "subscriber": (View.RECORDS, "Subscriber"),
    "skipping": (View.RECORDS, "Spark stream with `skipChangeCommits`"),
}


def write(began, *rows, kind=Kind.COMMIT, removes=(), takes=0.5, **fields):
    effects = [Effect(frozenset(rows), removed_ids=frozenset(row.id for row in removes))]
    return Write(client="w", name="", began=began, ended=began + takes, kind=kind, effects=effects, **fields)


def read(reader, began, *rows, takes=0.5, **fields):
    view, row = READERS[reader]
    records = [found if isinstance(found, Record) else Record(found, is_erased=False) for found in rows]
    return Read(
        client=reader, name="", began=began, ended=began + takes, view=view, guarantee=row, records=records, **fields
    )


def delete(began, row, **fields):
    return write(began, kind=Kind.CORRECT, removes=[row], **fields)


def in_order(began, *rows):
    return read("table", began, *(Record(row, partition=0, offset=row.n) for row in rows))


def seen(began, **fields):
    return read("table", began, Record(B, **fields))


LOST_FEED = read("feed", 3, error="data_loss")
# The broken rule, the common calls, and a wrong and a right last call.
CASES = {
    "half a commit": (1, [write(1, A, B)], read("table", 1, A), read("table", 1)),
    "lost write": (1, [write(1, A)], read("table", 2), read("table", 2, A)),
    "row twice": (1, [write(1, A)], read("table", 2, A, A), read("table", 2, A)),
    "writes out of order": (1, [write(1, A), read("table", 0, B, takes=9)], write(2, B), write(1.2, B)),
    "changed past": (1, [write(1, A), read("past", 1)], read("past", 2, A), read("past", 2)),
    "unwritten record": (1, [read("kafka", 1, A)], write(2, A), write(1, A)),
    "redacted value": (
        1, [write(1, A), write(2, kind=Kind.REDACT, redacted=frozenset([A]))],
        read("table", 3, A), read("table", 3, Record(A, is_erased=True)),
    ),
    "skipped record": (2, [read("kafka", 0), write(1, A, B, C), delete(2, A)], read("kafka", 3, C), read("kafka", 3, B, C)),
    "correction before a failed first read": (
        2, [write(1, kind=Kind.TRIM), read("skipping", 1, error="data_loss"), read("skipping", 3)],
        write(0, A, kind=Kind.CORRECT), write(2, A, kind=Kind.CORRECT),
    ),
    "repeated record": (2, [write(0, A, B), read("kafka", 1, A, B), read("kafka", 3, A)], write(2), delete(2, B)),
    "missed delete": (
        3, [write(0, A), read("feed", 1, A), delete(2, A)], read("feed", 3, A), read("feed", 3),
    ),
    "late removal": (
        3, [write(0, A), read("feed", 1, A), write(2, B, kind=Kind.CORRECT, removes=[A])],
        read("feed", 3, B, changes=[Change(B, False), Change(A, True)]),
        read("feed", 3, B, changes=[Change(A, True), Change(B, False)]),
    ),
    "loss without a cause": (4, [read("feed", 1), LOST_FEED], write(0, kind=Kind.EMPTY), write(2, kind=Kind.EMPTY)),
    "loss at a correction": (4, [read("feed", 0), delete(2, A), LOST_FEED], write(1, kind=Kind.ERASE), write(2, kind=Kind.ERASE)),
    "crash": (4, [read("feed", 0), write(1, kind=Kind.EMPTY)], read("feed", 3, error="exception"), LOST_FEED),
    "needless conflict": (4, [delete(1, A, error="commit_conflict")], delete(1, B), write(1, kind=Kind.TRIM)),
    "needless block": (
        4, [write(1, A), delete(3, A, error="topic_in_use")], read("subscriber", 2, A), read("subscriber", 0),
    ),
    "conflict on other rows": (4, [delete(1, A, error="commit_conflict")], delete(1, B), delete(1, A)),
    "killed write appears late": (
        1, [write(1, A, error="killed", is_uncertain=True), read("table", 2)], read("table", 3, A), read("table", 3),
    ),
    "lost key": (5, [write(1, B)], seen(2, key=b""), seen(2, key=B.key)),
    "lost headers": (5, [write(1, B)], seen(2, headers=()), seen(2, headers=B.headers)),
    "impossible timestamp": (5, [write(1, B)], seen(2, time_ms=60_000), seen(2, time_ms=0)),
    "changed timestamp": (5, [write(1, B), seen(2, time_ms=1)], seen(3, time_ms=2), seen(3, time_ms=1)),
    "changed partition": (5, [write(1, B), seen(2, partition=0)], seen(3, partition=1), seen(3, partition=0)),
    "moved offset": (5, [write(1, B, records=[Record(B, offset=1)]), seen(3, offset=0)], write(2), delete(2, A)),
    "lower offset": (5, [write(1, B), seen(2, offset=1), delete(3, A)], seen(4, offset=0), seen(4, offset=1)),
    "reused offset": (
        5, [write(1, A), read("table", 2, Record(A, offset=0)), write(3, B, kind=Kind.REPLACE, removes=[A])],
        seen(4, offset=0), seen(4, offset=1),
    ),
    "reversed batch": (5, [write(1, A, B)], in_order(2, B, A), in_order(2, A, B)),
    "reversed writes": (5, [write(1, A), in_order(3, B, A)], write(2, B), write(1.2, B)),
    "changed order": (5, [write(1, A), write(1, B), in_order(2, B, A)], in_order(3, A, B), in_order(3, B, A)),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_only_the_wrong_history_breaks_its_rule(case):
    rule, calls, wrong, right = CASES[case]
    assert [finding.rule for finding in violations(History([*calls, wrong]))] == [rule]
    assert violations(History([*calls, right])) == []


@pytest.mark.parametrize(
    ("kind", "table", "rules"),
    [
        (Kind.CORRECT, {}, [4]),
        (Kind.REPLACE, {}, [4]),
        (Kind.REPLACE, {"is_keyed": True}, []),
    ],
)
def test_swaps_give_only_a_keyed_feed_a_reason_to_fail(kind, table, rules):
    calls = [read("feed", 0), *(write(1, kind=kind) for _ in range(4)), LOST_FEED]
    assert [finding.rule for finding in violations(History(calls, **table))] == rules


@pytest.mark.parametrize("sentence", EXCUSES)
def test_the_page_states_each_excuse(sentence):
    assert sentence in " ".join(PAGE.read_text(encoding="utf-8").split())
