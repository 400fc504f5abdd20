"""A pipe that has caught up rests between its commits."""

import types

import pytest

import jjq
from jjq.engine.pipes import runner


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(("records", "rest_s"), [(10, 2.0), (5000, 0.5)])
def test_a_slow_batch_is_followed_by_a_long_rest_only_if_it_was_small(tmp_path, monkeypatch, records, rest_s):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    decoded = []

    def decode_slowly(context, active, parts, decode=runner._run_batch):
        clock.now += 10
        decoded.append(active)
        return decode(context, active, parts)

    monkeypatch.setattr(runner, "time", clock)
    monkeypatch.setattr(runner, "_run_batch", decode_slowly)
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("events", sync="none").push_many([b'{"n": 1}'] * records)
        store.create_pipe("events", "table")
        store.run_pipes()
    [active] = decoded
    assert active.due_at == clock.now + rest_s
