"""Fills a store with tables that got their keys after their rows. Only the recorder runs `fill`."""

import jjq

FIRST_TIMESTAMP_US = 1_700_000_000_000_000
MANUAL = b"manual " * 100
ORIGINAL_UNITS = {number: 10 * number for number in range(9)}
CURRENT_UNITS = {0: 0, 1: 11, 3: 30, 4: 40, 5: 50, 6: 60, 7: 70, 8: 80, 9: 90}


def fill(location: str) -> None:
    """`unchanged` and `changed` had `ORIGINAL_UNITS` when they got the key `id`. The row with ID 8 has a large object.

    `changed` also got a third partition then. An update, a delete and an insert have since left it with `CURRENT_UNITS`.
    """
    with jjq.open(location, maintenance=False) as store:
        _create_stock(store, "unchanged")
        store.alter_topic("unchanged", key="id")

        _create_stock(store, "changed")
        changed = store.alter_topic("changed", key="id", partitions=3, history="36500 days")
        changed.push({"id": 1, "units": 11})
        changed.delete(2)
        changed.push({"id": 9, "units": 90})


def _create_stock(store: jjq.Store, name: str) -> None:
    topic = store.create_topic(
        name,
        schema={"id": int, "units": int},
        partitions=2,
        timestamps="producer",
        comment="Parts",
        properties={"team": "depot"},
    )
    for number in range(8):
        topic.push(
            {"id": number, "units": ORIGINAL_UNITS[number]},
            partition=number % 2,
            headers={"shelf": b"%d" % number},
            timestamp=FIRST_TIMESTAMP_US + number,
        )
    topic.push_file(MANUAL, {"id": 8, "units": ORIGINAL_UNITS[8]})
