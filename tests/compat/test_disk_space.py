"""An older release shares a store whose files are compressed and promptly deleted."""

import hashlib
import subprocess
import sys
from pathlib import Path

import pytest

import jjq
from jjq.directory.reserve import Reserve
from tests.compat.harness import V0_12
from tests.support.space import maintain_after, noise, push_and_roll, repetitive

READER = """
import hashlib, sys, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    planned = store.topic("t").read()
    print("planned", flush=True)
    input()
    print(hashlib.sha256(b"".join(planned.read_all()["value"].to_pylist())).hexdigest())
    report = store.verify()
    assert report.ok and not report.unknown, report
"""


@pytest.mark.slow
@pytest.mark.rotated(V0_12)
def test_an_older_reader_plans_again_and_accepts_the_new_files(tmp_path):
    records = repetitive(4096, 200) + noise(4096, 200)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        push_and_roll(store, "t", records)
        planned_file = Path(topic.segments()[0].path)
        Reserve(tmp_path).fill()
        command = [sys.executable, "-c", READER, tmp_path]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=V0_12.environment(), text=True, **pipes) as reader:
            assert reader.stdout.readline() == "planned\n"
            maintain_after(store, 60)
            assert not planned_file.exists()
            output, _ = reader.communicate("\n")
    assert reader.returncode == 0
    assert output.strip() == hashlib.sha256(b"".join(records)).hexdigest()
