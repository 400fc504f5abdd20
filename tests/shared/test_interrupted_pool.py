"""Ctrl-C at any point of a call loses no pooled connection, and leaves no lock held."""

import contextlib
import gc
import itertools
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import wait_until
from tests.support.tracing import is_signal_point

pytestmark = [pytest.mark.timeout(120), pytest.mark.filterwarnings("ignore::ResourceWarning")]
FILES = ("postgres/database.py", "postgres/driver.py", "psycopg_pool/pool.py", "contextlib.py")


def is_interrupted(act, point, files=FILES):
    points = itertools.count()

    def profile(frame, event, function):
        # Python ignores the exceptions of finalizers.
        is_included = frame.f_code.co_filename.endswith(files) and frame.f_code.co_name not in ("__del__", "write_off")
        if is_included and is_signal_point(frame, event, function) and next(points) == point:
            raise KeyboardInterrupt

    sys.setprofile(profile)
    try:
        act()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["statement", "snapshot", "write"])
def test_only_connection_is_available_after_an_interrupt(shared, kind):
    store = shared.open(pool_size=1)
    driver = store.context.storage.driver

    def act():
        if kind == "statement":
            driver.database.call(lambda connection: connection.execute("SELECT 1"))
        else:
            with getattr(driver, kind)() as tx:
                tx.connection.execute("SELECT 1")

    gc.disable()  # a process that only waits never collects
    with contextlib.ExitStack() as stack:
        stack.callback(gc.enable)
        for point in itertools.count():
            act()
            if not is_interrupted(act, point):
                break
    assert point > 20
    assert store.create_topic("t").push(b"a").offset == 0


def test_push_of_another_thread_works_after_an_interrupted_push(shared):
    store = shared.open()
    topic = store.create_topic("t")
    topic.push(b"first")
    notifications = store.context.coordinator.notifications
    pool = ThreadPoolExecutor(1)
    for point in itertools.count():
        wait_until(lambda: not notifications._pending_subjects)  # so that the push has to wake their sender
        was_interrupted = is_interrupted(
            lambda: topic.push(b"x"), point, ("shared_appends.py", "notifications.py", "/threading.py")
        )
        assert pool.submit(topic.push, b"probe").result(60).offset > point
        if not was_interrupted:
            break
    pool.shutdown()
    assert point > 5
