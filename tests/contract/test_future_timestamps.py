"""A producer timestamp far in the future does not end time travel once its record is in a base."""

from datetime import UTC, datetime

import pytest

import jjq
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
FUTURE = datetime(2099, 1, 1, tzinfo=UTC)
OTHERS = dict.fromkeys(range(1, 10), 1)


@pytest.fixture(params=[{}, {"sequence_by": "n"}], ids=["keyed", "sequenced"])
def topic(store, request):
    """Key 0 has changed from 1 to 2, with a timestamp in the future."""
    created = store.create_topic("t", schema={"id": int, "n": int}, key="id", timestamps="producer", **request.param)
    created.push_many([{"id": each, "n": 1} for each in range(10)])
    created.push({"id": 0, "n": 2}, timestamp=FUTURE)
    return created


def now():
    return datetime.now(UTC)


def table(topic, time, **options):
    return {row["id"]: row["n"] for row in topic.table(time, **options).to_pylist()}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_cache", [False, True])
@pytest.mark.slow
def test_a_replaced_record_does_not_limit_time_travel(store, topic, has_cache):
    early = now()
    topic.push({"id": 0, "n": 3})
    if has_cache:
        assert store.maintain().snapshots == 1
    assert table(topic, early) == OTHERS | {0: 1}
    pass_history(store)
    later = now()
    topic.push({"id": 0, "n": 4})
    assert table(topic, later) == OTHERS | {0: 3}
    with pytest.raises(jjq.DataLoss):
        topic.table(early)


@pytest.mark.slow
def test_a_current_row_is_reported_until_its_key_is_written_again(store, topic):
    pass_history(store)
    time = now()
    for _ in range(2):  # from the base, and from a cache above it
        with pytest.raises(jjq.DataLoss) as raised:
            topic.table(now())
        assert raised.value.details["lost"] == 1
        assert table(topic, now(), on_data_loss="skip") == OTHERS
        assert table(topic, "latest") == table(topic, FUTURE.replace(year=2100)) == OTHERS | {0: 2}
        topic.push_many([{"id": 1, "n": 1}] * 10)
        assert store.maintain().snapshots == 1
    topic.push({"id": 0, "n": 2}, timestamp=FUTURE.replace(year=2020))
    assert table(topic, time) == OTHERS | {0: 2}


def test_a_delete_takes_effect_when_the_history_erases_the_value(store, topic):
    topic.push({"id": 0, "n": 3, "_deleted": True}, timestamp=FUTURE)
    assert table(topic, now()) == OTHERS | {0: 1}
    pass_history(store)
    assert table(topic, now()) == OTHERS
