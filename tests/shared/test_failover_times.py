"""A time whose writes a restore or failover of the database may have lost is refused."""

from datetime import UTC, datetime

import pytest

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings

pytestmark = pytest.mark.slow


def table(topic, end, **options):
    return topic.table(end=end, **options)["id"].to_pylist()


def feed(topic, **position):
    return topic.change_feed(**position).read_all()["id"].to_pylist()


def assert_refused(topic, time):
    """Returns the time that the error advises."""
    with pytest.raises(jjq.DataLoss):
        table(topic, time)
    with pytest.raises(jjq.DataLoss):
        feed(topic, end=time)
    with pytest.raises(jjq.DataLoss) as caught:
        feed(topic, start=time)
    return caught.value.details["known_until"]


@pytest.fixture
def remote(shared, tmp_path):
    settings = ServerSettings(store=tmp_path, flight_port=0)
    server = FlightServer(shared.open(), settings, Guard(settings))
    try:
        with jjq.connect(f"jjq://127.0.0.1:{server.start()}") as store:
            yield store
    finally:
        server.stop(30)


def test_time_between_a_backup_and_its_restore_is_refused(database, tmp_path):
    with jjq.open(database.url, data=tmp_path, maintenance=False) as store:
        topic = store.create_topic("users", schema={"id": int}, key="id")
        topic.push({"id": 1})
        before = datetime.now(UTC)
        topic.push({"id": 2})
    database.server.sql(f"CREATE DATABASE {database.name}_copy TEMPLATE {database.name}")
    with jjq.open(database.url, maintenance=False) as store:
        store.topic("users").push({"id": 3})
        between = datetime.now(UTC)
        assert table(store.topic("users"), between) == [1, 2, 3]

    with jjq.open(f"{database.url}_copy", read_only=True) as unwritten:
        assert_refused(unwritten.topic("users"), between)
        assert table(unwritten.topic("users"), before) == [1]

    with jjq.open(f"{database.url}_copy", maintenance=False) as restored:
        topic = restored.topic("users")
        topic.push({"id": 4})
        assert_refused(topic, between)
        with pytest.raises(jjq.DataLoss):
            restored.restore_topic("users", between)
        assert table(topic, between, on_data_loss="skip") == [1, 2]
        assert table(topic, datetime.now(UTC)) == [1, 2, 4]
        assert feed(topic, start=before) == [2, 4]


def test_advised_time_gives_the_same_rows_after_lossless_failovers(shared, remote):
    topic = remote.create_topic("users", schema={"id": int}, key="id")
    times = []
    for number, atomic in enumerate([False, True]):
        topic.push_many([{"id": number}], atomic=atomic)
        times.append(datetime.now(UTC))
        shared.sql("UPDATE store SET server = 'the former primary'")
    topic.push({"id": 2})

    for number, time in enumerate(times):
        advised = assert_refused(topic, time)
        assert table(topic, advised) == list(range(number + 1))
        assert feed(topic, start=advised) == list(range(number + 1, 3))


def test_maintenance_shortens_the_period_and_checks_of_lost_replies_do_not(shared):
    store = shared.open()
    topic = store.create_topic("users", schema={"id": int}, key="id")
    topic.push({"id": 1})
    while_idle = datetime.now(UTC)
    store.maintain()
    between = datetime.now(UTC)
    shared.sql("UPDATE store SET server = 'the former primary'")
    store.context.catalog.driver._fetch("has_committed", {"id": "lost"}, confirm=True)
    topic.push({"id": 2})

    assert table(topic, while_idle) == [1]
    assert_refused(topic, between)
