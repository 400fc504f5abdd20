"""Cached properties work in a child that was forked while another thread computed one."""

import multiprocessing
import threading

from jjq.base.properties import cached_property


def test_child_computes_a_property_that_a_thread_of_its_parent_was_computing():
    entered, finish = threading.Event(), threading.Event()

    class Holder:
        def __init__(self, compute):
            self.compute = compute

        @cached_property
        def value(self):
            return self.compute()

    thread = threading.Thread(target=lambda: Holder(lambda: (entered.set(), finish.wait())).value)
    thread.start()
    entered.wait()
    child = multiprocessing.get_context("fork").Process(target=lambda: Holder(int).value)
    child.start()
    finish.set()
    thread.join()
    child.join(30)
    child.kill()
    assert child.exitcode == 0
