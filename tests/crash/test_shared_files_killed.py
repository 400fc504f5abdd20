"""A process may die at any step that names or releases an object which several topics share."""

import itertools

import pytest

import jjq
from jjq import recovery
from tests.support.cold import maintain
from tests.support.crashes import dies, dies_before_request
from tests.support.shared_files import (
    ALL_ROWS,
    CORRECTED_ROWS,
    CORRECTION,
    KINDS_WITH_BUCKET,
    assert_only_current_files_remain,
    new_location,
    rows,
)
from tests.support.stores import assert_intact

__all__ = ["new_location"]

STRIDE = 16  # between the steps of one case
pytestmark = [
    pytest.mark.slow,
    pytest.mark.sampled(2),
    pytest.mark.parametrize("first_step", range(1, STRIDE + 1)),
    pytest.mark.parametrize("kind", KINDS_WITH_BUCKET),
]


def correct(store):
    store.delete_rows("t", CORRECTION)


def correct_and_archive(store):
    correct(store)
    maintain(store)


def erase(store):
    store.erase_replaced("t")


def revert(store):
    store.revert_topic("t")


def expire_claims(store):
    """Saves the wait until the claims of a killed process expire."""
    driver = store.context.storage.driver
    with driver.write() as tx:
        tx.connection.execute(f'DELETE FROM "{driver.schema}".heartbeats')


@pytest.fixture
def sweep(new_location, kind, first_step, tmp_path):
    """A function that kills `action` at each step, in a new store on which the `preparations` have run.

    `states` are the rows that the table may have after a kill. It must have the last of them if the action finishes.
    """

    def check_bucket_alone(location, step, states):
        restored_path = tmp_path / f"restored-{step}-{len(states)}"
        recovery.restore(f"{location}-bucket", restored_path)
        with jjq.open(restored_path, read_only=True) as restored:
            assert rows(restored) in states, step
            assert_intact(restored)

    def run(preparations, action, states):
        for step in itertools.count(first_step, STRIDE):
            location = new_location()
            with jjq.open(location, maintenance=False) as store:
                for prepare in preparations:
                    prepare(store)

            def act(location=location):
                with jjq.open(location, maintenance=False) as store:
                    action(store)

            died = dies_before_request(act, step) if kind == "shared" else dies(act, step, 0.5)
            if kind != "shared":  # the bucket may lag behind
                check_bucket_alone(location, step, [ALL_ROWS, CORRECTED_ROWS])
            with jjq.open(location, maintenance=False) as store:
                if kind == "shared":
                    expire_claims(store)
                surviving_rows = rows(store)
                assert surviving_rows in (states if died else states[-1:]), step
                assert_intact(store)
                assert_only_current_files_remain(store, surviving_rows)
            if kind != "shared":
                check_bucket_alone(location, step, [surviving_rows])
            if not died:
                assert step > 1
                return

    return run


@pytest.mark.sampled(1)
def test_killed_correction_changes_all_or_nothing(sweep):
    sweep([], correct, [ALL_ROWS, CORRECTED_ROWS])


@pytest.mark.exhaustive
def test_killed_revert_changes_all_or_nothing(sweep):
    sweep([correct_and_archive], revert, [CORRECTED_ROWS, ALL_ROWS])


@pytest.mark.exhaustive
def test_killed_deletion_of_a_replaced_topic_leaves_the_files_of_its_successor(sweep):
    sweep([correct_and_archive], erase, [CORRECTED_ROWS])


@pytest.mark.sampled(1)
def test_killed_collection_leaves_shared_objects_and_leaks_no_others(sweep):
    sweep([correct, erase], maintain, [CORRECTED_ROWS])
