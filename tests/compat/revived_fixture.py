"""Fills a store with a channel that has revived chosen dead letters. Only the recorder runs `fill`."""

import jjq


def fill(location: str) -> None:
    """The jobs 10 to 15 became the dead letters at the offsets 0 to 5 of `failed`.

    Three were revived: 10 and 12 then succeeded, and 14 is waiting for a worker.
    """
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("jobs", schema={"number": int}).push_many([{"number": number} for number in range(9, 16)])
        with store.channel("jobs", "workers", create=True, max_attempts=1, dead_letter="failed") as channel:
            channel.receive(1)[0].ack()  # so that a job and its dead letter have different offsets
            for delivery in channel.receive(6):
                delivery.reject(reason="invalid")
            assert channel.revive([0, 2]) == 2
            for delivery in channel.receive(2):
                delivery.ack()
            assert channel.revive([4]) == 1
