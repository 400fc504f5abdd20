"""A forked command has the same exit code and output as the installed one. Most CLI tests rely on this."""

import contextlib
import os
import re
import signal
import threading
from pathlib import Path

import pytest

from tests.support.cli import Cli

pytestmark = pytest.mark.slow


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("arguments", "stdin", "code"),
    [
        (("push", "t", "--json"), b"one\n\xff\x00\nno end", 0),
        (("tail", "t", "--start", "earliest"), b"", 0),
        (("push", "t", "--format", "parquet"), b"", 1),  # an empty pipe is not a Parquet file
        (("topic", "delete", "t"), b"", 2),  # needs confirmation, but there is no terminal
        (("topic", "create"), b"", 2),
        (("tail", "tt", "--json"), b"", 1),
        (("pop", "s"), b"", 4),
    ],
)
def test_a_fork_matches_a_fresh_process(cli: Cli, arguments: tuple[str, ...], stdin: bytes, code: int) -> None:
    found = []
    for fresh in (False, True):
        with cli.open() as store:
            for topic in store.topics():
                store.delete_topic(topic.name)
            store.create_topic("t").push(b"earlier")
            store.create_subscriber("t", "s", start="latest")
        done = cli.run(*arguments, stdin=stdin, code=code, fresh=fresh)
        found.append((re.sub(r"\d+\.\d+", "some", done.stdout), done.stderr))  # seconds
    assert found[0] == found[1]


def test_interpreter_startup_settings_are_rejected(cli: Cli) -> None:
    cli.environment["PYTHONPATH"] = "elsewhere"
    with pytest.raises(AssertionError, match="an interpreter of its own"):
        cli.run("topic", "list")


def is_alive(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    stat = Path(f"/proc/{process}/stat")
    with contextlib.suppress(FileNotFoundError):  # this system has no such files, or the process has just exited
        return stat.read_text().rpartition(")")[2].split()[0] != "Z"  # a zombie counts as exited
    return True


class Enough(Exception):
    """Interrupts a wait, as a test timeout does."""


@pytest.mark.exhaustive
def test_timed_out_command_is_killed_and_the_next_one_runs(cli: Cli) -> None:
    def enough(*_: object) -> None:
        raise Enough

    def interrupt() -> None:
        while not store.pubsub_numsub("news")["news"]:
            pause.wait(0.01)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    pause = threading.Event()
    before = signal.signal(signal.SIGUSR1, enough)
    try:
        with cli.open() as store:
            interrupting = threading.Thread(target=interrupt)
            interrupting.start()
            with pytest.raises(Enough):
                cli.run("subscribe", "news")
            interrupting.join()
            while is_alive(cli.forks.command):
                pause.wait(0.01)
            assert cli.json("topic", "list") == []
    finally:
        signal.signal(signal.SIGUSR1, before)
