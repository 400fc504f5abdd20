"""Kafka's `max.compaction.lag.ms` is the `history` of a compacted topic."""

import time

import pytest

from jjq.server.kafka.codes import Code
from jjq.server.kafka.configs import DELETE, SET
from tests.support.kafka import batch, records_in
from tests.support.kafka_admin import Admin

MAX_LAG = "max.compaction.lag.ms"
MIN_LAG = "min.compaction.lag.ms"
POLICY = "cleanup.policy"
COMPACT = {POLICY: "compact"}
DAY_MS = 86_400_000


def history_ms(broker):
    history_us = broker.store.topic("t").config.history_us
    return history_us and history_us // 1000


@pytest.mark.parametrize(
    "settings",
    [
        None,
        {"cleanup_policy": "compact"},
        {"schema": {"id": int, "n": int}, "key": "id"},
        {"schema": {"id": int, "n": int}, "key": "id", "timestamps": "producer", "kafka_settings": COMPACT},
    ],
    ids=["created by Kafka", "compacted", "keyed", "keyed and compacted"],
)
def test_value_leaves_at_the_deadline_and_its_tombstone_stays(broker, settings):
    wire = broker.wire()
    admin = Admin(wire)
    if settings is None:
        assert admin.create("t", COMPACT) == 0
    else:
        broker.store.create_topic("t", **settings)
    assert admin.described("t")["delete.retention.ms"] == str(DAY_MS)
    assert admin.alter("t", (MAX_LAG, SET, "1")) == 0
    assert admin.described("t")["delete.retention.ms"] == str(DAY_MS)
    wire.produce("t", batch([b'{"id":1,"n":1}', b'{"id":2,"n":1}', None], keys=[b"1", b"2", b"1"]))
    time.sleep(0.005)
    while broker.store.maintain().busy:
        time.sleep(0.01)
    records = records_in(wire.fetch("t", 0).records)
    assert [(record.key, record.value is None) for record in records] == [(b"2", False), (b"1", True)]


@pytest.mark.slow
@pytest.mark.parametrize(("default", "default_ms"), [(None, None), ("7d", 7 * DAY_MS)])
def test_both_requests_set_change_and_delete_the_deadline(serve, default, default_ms):
    broker = serve(compact_history=default)
    admin = Admin(broker.wire())
    settings = COMPACT | {MAX_LAG: "5000", "retention.ms": "604800000"}
    assert admin.create("t", settings) == 0
    assert (history_ms(broker), admin.overrides("t")) == (5000, settings)
    for change, expected_ms in [
        (lambda: admin.alter("t", (MAX_LAG, SET, "6000")), 6000),
        (lambda: admin.alter("t", (MAX_LAG, DELETE, None)), default_ms),
        (lambda: admin.replace("t", COMPACT | {MAX_LAG: "7000"}), 7000),
        (lambda: admin.replace("t", COMPACT | {MAX_LAG: "8000"}, validate_only=True), 7000),
        (lambda: admin.replace("t", COMPACT), default_ms),
        (lambda: admin.alter("t", (MAX_LAG, SET, "9000")), 9000),
        (lambda: admin.alter("t", (MAX_LAG, SET, str(2**63 - 1))), default_ms),
    ]:
        assert change() == 0
        assert history_ms(broker) == expected_ms


def test_deadline_applies_only_while_the_topic_is_compacted(broker):
    admin = Admin(broker.wire())
    assert admin.create("t", {MAX_LAG: "5000"}) == 0
    assert (history_ms(broker), admin.overrides("t")) == (None, {MAX_LAG: "5000"})
    for change, expected_ms in [
        ((POLICY, SET, "compact"), 5000),
        ((POLICY, SET, "delete"), None),
        ((MAX_LAG, SET, "6000"), None),
        ((POLICY, SET, "compact"), 6000),
        ((POLICY, DELETE, None), None),
        ((MAX_LAG, DELETE, None), None),
        ((POLICY, SET, "compact"), None),
    ]:
        assert admin.alter("t", change) == 0
        assert history_ms(broker) == expected_ms


def test_history_that_was_set_through_jjq_is_reported_and_not_reset(broker):
    admin = Admin(broker.wire())
    assert admin.create("t", COMPACT | {MAX_LAG: "5000"}) == 0
    broker.store.alter_topic("t", history="1 day")
    assert admin.described("t")[MAX_LAG] == str(DAY_MS)
    assert admin.replace("t", COMPACT) == 0
    assert history_ms(broker) == DAY_MS


@pytest.mark.slow
def test_tombstones_keep_their_day_when_the_default_history_replaces_the_deadline(serve):
    broker = serve(compact_history="1 s")
    broker.store.create_topic("t", cleanup_policy="compact")
    admin = Admin(broker.wire())
    assert admin.alter("t", (MAX_LAG, SET, "5000")) == 0
    assert admin.alter("t", (MAX_LAG, DELETE, None)) == 0
    assert (history_ms(broker), admin.described("t")["delete.retention.ms"]) == (1000, str(DAY_MS))


def test_reported_minimum_is_never_longer_than_the_history(broker):
    broker.store.create_topic("t", cleanup_policy="compact", history="1 s")
    admin = Admin(broker.wire())
    assert admin.alter("t", (MIN_LAG, SET, "5000")) == 0
    assert history_ms(broker) == 5000
    broker.store.alter_topic("t", history="2 s")
    assert admin.described("t")[MIN_LAG] == "2000"


def test_keyed_topic_takes_the_deadline(broker):
    broker.store.create_topic("t", schema={"id": int}, key="id")
    assert Admin(broker.wire()).alter("t", (MAX_LAG, SET, "5000")) == 0
    assert history_ms(broker) == 5000


def test_deadline_below_the_minimum_is_refused(broker):
    admin = Admin(broker.wire())
    assert admin.create("t", COMPACT | {MAX_LAG: "5000", MIN_LAG: "5001"}) == Code.INVALID_CONFIG
    assert admin.create("t", COMPACT | {MAX_LAG: "5000", MIN_LAG: "5000"}) == 0
    assert admin.alter("t", (MIN_LAG, SET, "5001")) == Code.INVALID_CONFIG
    assert history_ms(broker) == 5000


@pytest.mark.parametrize("remedy", [COMPACT, {"retention.ms": "5000"}, {MAX_LAG: None}])
def test_deadline_that_both_policies_cannot_keep_is_refused(broker, remedy):
    admin = Admin(broker.wire())
    settings = {POLICY: "compact,delete", MAX_LAG: "5000", "retention.ms": "5001"}
    assert admin.create("t", settings) == Code.INVALID_CONFIG
    assert admin.create("t", settings | remedy) == 0


def test_kafka_neither_removes_nor_compacts_by_the_history_of_replaced_topics(broker):
    broker.store.create_topic("t", history="30 days")
    admin = Admin(broker.wire())

    def state():
        config = broker.store.topic("t").config
        return config.cleanup_policy, config.history_us, config.replaced_history_us

    assert admin.alter("t", (MAX_LAG, SET, "5")) == Code.NONE
    assert admin.replace("t", {"retention.ms": "1000"}) == Code.NONE
    assert admin.replace("t", COMPACT) == Code.INVALID_CONFIG
    assert state() == ("delete", None, 30 * DAY_MS * 1000)
    assert admin.replace("t", COMPACT | {MAX_LAG: str(DAY_MS)}) == Code.NONE
    assert state() == ("compact", DAY_MS * 1000, DAY_MS * 1000)
