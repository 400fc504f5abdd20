"""`jjq tail --where`, and the reasons of dead letters."""

import json

import pytest

import jjq
from jjq.cli import main


def test_filtered_tail_equals_the_matches_of_a_plain_one(cli):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"n": int, "kind": int}, key="n", partitions=2)
        topic.push_many([{"n": n, "kind": n // 20} for n in range(2500)])
    all_records = cli.lines("tail", "t", "--start", "earliest", "--columns", "n")
    matches = [record for record in all_records if record["value"]["n"] // 20 == 1]
    tail = ("tail", "t", "--columns", "n", "--where", "kind = 1")
    assert cli.lines(*tail, "-n", "15") == matches[-15:]
    assert cli.lines(*tail, "--start", "earliest", "-n", "3") == matches[:3]
    assert "missing" in cli.error("tail", "t", "-f", "-n", "0", "--where", "missing = 1", code=2)


@pytest.mark.slow
def test_followed_records_are_filtered(cli):
    with cli.open() as store:
        topic = store.create_topic("t")
        topic.push_many(["old", "other"], keys=["a", "b"])
        with cli.start("tail", "t", "--follow", "--where", "_key = 'a'") as process:
            try:
                assert process.stdout.readline() == b"old\n"
                topic.push_many(["other", "new"], keys=["b", "a"])
                assert process.stdout.readline() == b"new\n"
            finally:
                process.kill()


def test_reason_comes_first_only_on_a_terminal(tmp_path, capsys, monkeypatch):
    def tail(*flags):
        assert main(["tail", "t.c.dead", "--store", str(tmp_path), *flags]) == 0
        return capsys.readouterr().out.splitlines()

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t").push("order")
        with store.channel("t", "c", create=True) as channel:
            channel.reject_many(channel.receive(), "declined\x1b[2J")
    assert tail() == ["order"]
    assert tail("-o", "table")[0].startswith("PARTITION")

    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert tail() == ["offset 0: declined\\x1b[2J", "  order"]
    assert tail("-o", "table")[1].startswith("declined\\x1b[2J")
    assert tail("-o", "lines") == ["order"]
    assert [json.loads(line)["value"] for line in tail("--json")] == ["order"]
