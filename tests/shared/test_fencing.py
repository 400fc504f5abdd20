"""A consumer whose lock expired cannot undo a seek."""

import pytest

import jjq
from jjq.postgres import heartbeats


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lock_restored", [False, True])
def test_a_stalled_consumer_cannot_undo_a_seek(shared, monkeypatch, lock_restored):
    monkeypatch.setattr(heartbeats, "LIFETIME_S", 3600.0)
    stalled, operator = shared.open(), shared.open()
    stalled.create_topic("t").push_many([b"a", b"b", b"c"])
    old = stalled.create_subscriber("t", "s")
    assert len(old.poll()) == 3
    shared.sql("UPDATE heartbeats SET expires_at = 0")
    operator.subscriber("s").seek("earliest")
    if lock_restored:  # by the next heartbeat
        beats = stalled.context.coordinator.heartbeats
        assert beats._write(list(beats._rows.values()))
    for _ in range(2):
        with pytest.raises(jjq.SubscriberBusy):
            old.commit()
    assert old.positions() == {0: 0}
    assert [each.value for each in old.poll(1)] == [b"a"]
    old.commit()
    assert old.positions() == {0: 1}
