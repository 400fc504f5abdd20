"""`run_pipes` reaches the end of a source that is corrected meanwhile."""

import pytest

import jjq
from jjq.engine.pipes import runner


@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (runner._ActivePipe, "__init__"),
        (jjq.Topic, "offsets"),
        (runner.PipeRunner, "_run_round"),
        (runner, "_run_batch"),
    ],
)
def test_a_run_decodes_every_record_despite_a_correction(tmp_path, monkeypatch, owner, step):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("raw").push('{"id": 1}', key="old")
        store.create_pipe("raw", "rows")
        store.run_pipes()
        store.topic("raw").push('{"id": 2}')
        original = getattr(owner, step)

        def correct_first(*arguments):
            monkeypatch.setattr(owner, step, original)
            assert store.delete_rows("raw", f"_key = X'{b'old'.hex()}'") == 1
            return original(*arguments)

        monkeypatch.setattr(owner, step, correct_first)
        assert [(pipe.state, pipe.lag) for pipe in store.run_pipes()] == [("running", 0)]
        assert store.topic("rows").read().read_all()["id"].to_pylist() == [1, 2]
        assert getattr(owner, step) is original
