"""Spark queries, Delta exports and the store's space on the command line."""

import json

import pytest

from jjq.base.checks import format_bytes
from jjq.cli import output, overview
from tests.support.job_commits import READER_KINDS, add_readers, commit_query, offsets_in, record_export

pytestmark = pytest.mark.sampled(2, fast=1)

KAFKA = '{"clicks":{"0":7,"1":0}}'


@pytest.mark.slow
def test_query_is_listed_shown_and_retired_by_its_name(cli):
    with cli.open() as store:
        orders = store.create_topic("orders")
        orders.push_many([b"x"] * 5)
        sources = [offsets_in(orders, 2), KAFKA]
        commit_query(store, "spark:1", sources, ["out"], name="late", application="\x1b[2J")
        record_export(store, "orders", "/lake/\x1b[2J")

    for command in (["writer", "list"], ["stats"], ["topic", "describe", "orders"]):
        text = " ".join(cli.text(*command).split())
        assert "late orders, clicks (kafka) out 3 0" in text
        assert r"/lake/\x1b[2J orders 0" in text
    shown = cli.text("writer", "show", "late")
    assert f"startingOffsets  {KAFKA}" in shown
    assert "\x1b" not in shown

    assert cli.json("writer", "retire", "late") == {"id": "spark:1", "retired": True}
    assert [writer["job"] for writer in cli.json("writer", "list")] == [None]
    assert cli.text("writer", "show", "late", "--offsets").splitlines() == sources


def test_show_prints_no_offsets_that_would_be_wrong(cli):
    with cli.open() as store:
        offsets = offsets_in(store.create_topic("orders"), 0)
        backlog = json.dumps(json.loads(offsets) | {"v": 2, "backlog": {}})
        commit_query(store, "replay", [offsets, backlog], ["out"], name="twin")
        commit_query(store, "unknown", [], ["out"], name="twin")
    for name in ("replay", "unknown", "twin"):
        assert repr(name) in cli.error("writer", "show", name, "--offsets", code=2)
    assert cli.json("writer", "show", "replay")["starting_offsets"] == [offsets, None]


def test_stats_divide_the_space_and_give_a_shared_store_no_disk(store):
    stats = store.stats()
    uses = dict(zip(stats["store"]["disk"], (1, 2, 3, 4, 5), strict=True))
    assert f"disk: {format_bytes(stats['store']['disk_bytes'])} used" in output.render(overview.stats_blocks(stats))

    stats["store"] |= {"path": "shared", "disk": None, "disk_bytes": None, "bucket": uses, "bucket_bytes": 15}
    text = output.render(overview.stats_blocks(stats))
    assert (
        "bucket: 15 B used; 1 B records, 2 B snapshots, 3 B replaced topics, 4 B awaiting deletion, 5 B other" in text
    )
    assert "disk" not in text


@pytest.mark.slow
def test_job_list_shows_every_kind_of_reader_with_problems_first(cli):
    with cli.open() as store:
        add_readers(store, store.create_topic("orders"))
        store.pause_pipe("pipe")
        store.topic("orders").push(b"{}")
    readers = json.loads(cli.text("job", "list", "--json"))
    assert {reader["kind"]: reader["lag"] for reader in readers} == dict.fromkeys(READER_KINDS, 1)
    assert readers[0]["state"] == "paused"
    assert [reader["name"] for reader in json.loads(cli.text("job", "list", "out", "--json"))] == ["query"]
    text = " ".join(cli.text("job", "list", "--problems").split())
    assert "pipe pipe orders decoded 1" in text
    assert "subscriber" not in text


@pytest.mark.slow
def test_status_lists_a_channel_until_its_dead_letters_are_revived(cli):
    with cli.open() as store:
        store.create_topic("orders").push_many(["a", "b", "c", "d"])
        with store.channel("orders", "billing", create=True) as channel:
            channel.reject_many(channel.receive(4))
    assert "billing channel orders - 0 - 4 dead letters" in " ".join(cli.text("status", "--problems").split())
    revive = ("channel", "revive", "orders", "billing")
    cli.error(*revive, "--offsets", "", code=2)
    assert cli.json(*revive, "--offsets", "1,3", "--offsets", "2")["revived"] == 3
    assert cli.text("channel", "receive", "orders", "billing", "-n", "4") == "b\nc\nd\n"
    assert cli.json(*revive)["revived"] == 1
    assert cli.json("status", "--problems") == []
