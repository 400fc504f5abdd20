"""Deletes the consumer groups that have been unused for `group_retention`."""

import threading

from jjq.errors import JjqError, StoreClosed
from jjq.server.kafka.state import log
from jjq.server.operations.internals import internals
from jjq.store import Store

INTERVAL_S = 60.0  # the first check waits too, so that consumers can return after the broker was down


def start_expiry(store: Store, age_us: int, stopped: threading.Event) -> None:
    def run() -> None:
        while not stopped.wait(INTERVAL_S):
            try:
                for name in internals(store).groups.expire(age_us):
                    log.info("deleted an unused consumer group", extra={"fields": {"group": name}})
            except StoreClosed:
                return
            except JjqError as error:
                log.warning("cannot delete unused consumer groups: %s", error)

    threading.Thread(target=run, name="jjq-maintenance-groups", daemon=True).start()
