"""Flight writes that are aborted by an interrupt or a lost connection."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.client import staging
from jjq.client.put_stream import put_stream
from tests.support.brokers import serving

pytestmark = pytest.mark.slow

INTERRUPTED = """
import itertools
import sys
import pyarrow as pa
import jjq
from jjq.client.put_stream import put_stream

class Interrupting:
    def __init__(self, number):
        self.left = number

    def __call__(self, frame, event, _):
        if frame.f_code is not put_stream.__code__:
            return None
        self.left -= event == "line"
        if not self.left and event == "line":
            raise KeyboardInterrupt
        return self

with jjq.connect(sys.argv[1]) as store:
    topic = store.create_topic("t")
    for number in itertools.count(1):
        stage = store.stage()
        sys.settrace(Interrupting(number))
        try:
            stage.write("t", pa.table({"value": pa.array([b"x"] * 100, pa.binary())}))
            break
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(None)
    print("interrupted", number > 5)
"""


def test_write_interrupted_at_any_line_prints_nothing(tmp_path: Path) -> None:
    """Arrow prints a warning when a stream is destroyed without being closed."""
    with serving(tmp_path / "store", "--no-http") as broker:
        program = [sys.executable, "-c", INTERRUPTED, broker.flight]
        ended = subprocess.run(program, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.stdout, ended.stderr, ended.returncode) == ("interrupted True\n", "", 0)


LOST = flight.FlightUnavailableError("gone")
REFUSED = flight.FlightUnauthorizedError("no", extra_info=wire.encode(wire.pack_error(jjq.Forbidden("no"), "/store")))


@pytest.mark.parametrize(
    "errors", [[KeyboardInterrupt()], [LOST], [LOST, REFUSED]], ids=["interrupt", "lost", "lost, then refused"]
)
def test_stage_does_not_mistake_a_new_write_for_the_rest_of_an_aborted_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, errors: list[BaseException]
) -> None:
    send, left = put_stream, iter(errors)

    def broken_off(*args: Any) -> None:
        send(*args)
        raise next(left, errors[-1])

    with serving(tmp_path / "store", "--no-http") as broker, jjq.connect(broker.flight, retry_s=0.1) as store:
        topic, stage = store.create_topic("t"), store.stage()
        with monkeypatch.context() as patch:
            patch.setattr(staging, "put_stream", broken_off)
            with pytest.raises((KeyboardInterrupt, jjq.BrokerUnavailable, jjq.Forbidden)):
                stage.write("t", pa.table({"value": [b"first"]}))
        with pytest.raises(jjq.InvalidArgument):
            stage.write("t", pa.table({"value": [b"second"]}))
        with pytest.raises(jjq.InvalidArgument, match="stage"):
            stage.finish()
        assert topic.offsets()[0].end == 0
