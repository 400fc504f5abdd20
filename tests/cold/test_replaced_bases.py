"""A replaced base stays in a bucket for a day, so a few changes must not replace it often."""

import random
import threading

import pytest

import jjq
from jjq.engine.maintenance.run import Maintenance
from tests.support.shared import local_shared
from tests.support.tables import pass_history

HOUR_US = 3_600_000_000
ROWS = 200


@pytest.fixture(params=["cold", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, tmp_path):
    if request.param == "shared":
        with local_shared(request.getfixturevalue("shared_database"), tmp_path / "bucket") as shared:
            yield shared.open()
    else:
        with jjq.open(tmp_path / "store", maintenance=False) as opened:
            opened.set_cold_store((tmp_path / "bucket").as_uri())
            yield opened


@pytest.fixture
def topic(store):
    created, chance = (
        store.create_topic("t", schema={"id": int, "data": bytes}, key="id", history="1 min"),
        random.Random(0),
    )
    created.push_many([{"id": each, "data": chance.randbytes(1000)} for each in range(ROWS)])
    pass_history(store)
    return created


def maintain_after(store, hours, stop=None):
    with Maintenance(store.context, now=store.context.now_us() + hours * HOUR_US, stop=stop) as work:
        work.run()
    assert work.report.errors == []
    return work.report


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("stop", [None, threading.Event()], ids=["requested", "background"])
def test_one_changing_row_replaces_the_base_twice_a_day(store, topic, tmp_path, stop):
    for hours, copies in ((1, 1), (2, 1), (11, 1), (13, 2)):
        topic.push({"id": 0, "data": b"%d" % hours})
        assert len(maintain_after(store, hours, stop).waiting) == (copies == 1 and stop is None)
        assert sum(each.stat().st_size > 100_000 for each in (tmp_path / "bucket").rglob("*")) == copies
        assert topic.get(0)["data"] == b"%d" % hours
    assert topic.offsets()[0].start == ROWS + 4


def test_base_moves_at_once_without_a_grace_period_or_after_many_changes(store, topic):
    topic.delete(0)
    assert pass_history(store).expired_records == 1
    topic.delete_many(range(ROWS // 2))
    assert maintain_after(store, 1).expired_records == ROWS // 2
