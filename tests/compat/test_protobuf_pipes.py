"""Older versions that share a store never decode a Protobuf pipe's records as JSON, or lose its settings."""

import pytest

import jjq
from tests.compat.harness import RELEASES
from tests.support.pipes import column, progress, source_of
from tests.support.protobuf import order

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

RUN = """import contextlib, jjq, sys
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("json", exist_ok=True).push('{"x": 0}')
    store.create_pipe("json", "other", exist_ok=True)
    for change in ("alter_pipe", "rebuild_pipe"):
        with contextlib.suppress(jjq.InvalidArgument, AttributeError):
            getattr(store, change)("table", epoch_unit="s")
    if sys.argv[2] == "resume":
        store.resume_pipe("table")
    store.run_pipes()
"""


@pytest.mark.parametrize("release", [RELEASES[3], RELEASES[4], *RELEASES[9:11]], ids=str)
def test_release_leaves_the_pipe_alone_or_stops_it(tmp_path, release):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        source = source_of(store)
        store.create_pipe("orders", "table", format="protobuf", proto=order("int32 id = 1;").data)
        for count, (action, state) in enumerate([("resume", "stopped"), ("run", "running"), ("resume", "stopped")]):
            source.push(bytes([8, count]))
            release.python("-c", RUN, tmp_path / "store", action)
            assert [(pipe.state, pipe.lag, pipe.dead) for pipe in store.pipes()] == [("running", 0, 0), (state, 1, 0)]
            store.resume_pipe("table")
            assert progress(store) == ("running", 0, count + 1, 0)
        assert column(store) == [0, 1, 2]
