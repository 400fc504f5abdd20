"""A checkpoint notices that a restore from the cold store has reused its offsets."""

import time

import pytest

import jjq
from jjq.recovery import restore
from tests.support.cold import maintain
from tests.support.readers import drain, number, stream
from tests.support.shared import wait_until


@pytest.mark.embedded
def test_checkpoint_of_one_restore_does_not_skip_records_of_the_next(store, tmp_path):
    def restored(name):
        restore(tmp_path / "bucket", tmp_path / name)
        return jjq.open(tmp_path / name, maintenance=False)

    store.create_topic("t")
    store.set_cold_store(tmp_path / "bucket")
    maintain(store)
    with restored("first") as first:
        later_s = int(time.time()) + 1  # lineages count seconds
        first.topic("t").push_many(number(2))
        reader = stream(first, startingOffsets="earliest")
        at, _ = drain(reader, reader.initialOffset())
    wait_until(lambda: time.time() >= later_s)
    with restored("second") as second:
        second.topic("t").push_many(number(3, 10))
        with pytest.raises(jjq.DataLoss):
            drain(stream(second), at)
        _, (found,) = drain(stream(second, failOnDataLoss=False), at)
        assert [row["value"] for row in found] == number(3, 10)
