"""Topics whose rows bring their own timestamps, which are whole days."""

from datetime import UTC, datetime


def day(number):
    return datetime(2020, 1, number, tzinfo=UTC)


def dated(days):
    return [{"n": n, "_timestamp": day(number)} for n, number in days.items()]


def create_days(store, days):
    """Creates a topic whose rows have the given days as their timestamps."""
    store.create_topic("t", schema={"n": int}, sync="none", segment_rows=3)
    store.overwrite_topic("t", dated(days))


def create_backdated(store):
    """Creates a topic with the rows 10, 30, 40, 21, 22, 31 and 50, in this order. A row's first digit is its day."""
    create_days(store, {10: 1, 20: 2, 30: 3, 40: 4})
    store.overwrite_topic("t", dated({21: 2, 22: 2, 31: 3}), "n IN (20, 21, 22, 31)")
    return store.overwrite_topic("t", dated({50: 5}), "n = 50")
