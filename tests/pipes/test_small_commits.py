"""A pipe that gets one record at a time skips the fixed costs of a large batch, and writes the same rows."""

import json
from unittest import mock

import pytest

from jjq.decoding import json_format
from jjq.engine.pipes import worker
from jjq.engine.pipes.runner import PipeRunner
from jjq.engine.write import staging


def push(source, n, **more):
    row = {"id": n, "price": n + 0.5, "at": f"2026-01-01T00:00:{n:02}Z", "text": "é" * 20 * n, "inner": {"n": -n}}
    source.push(json.dumps(row | more), key=str(n), partition=n % 3)


def rows(topic, **options):
    return topic.read(metadata=["_partition", "_key", "_timestamp"], **options).read_all().sort_by("id").to_pylist()


def started(store):
    source, runner = store.create_topic("source", partitions=3), PipeRunner(store.context, lambda _: True)
    store.create_pipe("source", "table", partitions=2)
    push(source, 0)
    runner.catch_up()
    return source, runner


@pytest.mark.slow
def test_single_records_give_the_same_rows_as_one_batch_without_repeating_its_setup(store):
    source, runner = started(store)
    with (
        mock.patch.object(json_format, "parse_objects", wraps=json_format.parse_objects) as bulk,
        mock.patch.object(staging, "merge_schemas", wraps=staging.merge_schemas) as merges,
        mock.patch.object(worker, "open_topic", wraps=worker.open_topic) as opened,
    ):
        for n in range(1, 10):
            push(source, n)
            runner.catch_up()
        assert (bulk.call_count, merges.call_count, opened.call_count) == (0, 0, 0)
        store.create_pipe("source", "at-once", partitions=2)
        store.run_pipes()
        assert bulk.called
    table, expected = store.topic("table"), rows(store.topic("at-once"))
    assert (len(expected), rows(table)) == (10, expected)
    assert rows(table, where=f"price = 3.5 OR `inner`.n = -5 OR text = '{'é' * 20}'") == expected[1:6:2]
    assert store.verify().ok


def test_the_next_commit_uses_the_targets_new_settings_and_columns(store):
    source, runner = started(store)
    store.alter_topic("table", partitions=3, max_record_bytes=1000)
    push(source, 2)
    push(source, 50)
    runner.catch_up()
    table = store.alter_topic("table", add_columns={"code": str})
    push(source, 3, code=7)
    runner.catch_up()
    found = [(row["id"], row["_partition"], row["code"]) for row in rows(table)]
    assert (found, store.pipe("table").dead) == ([(0, 0, None), (2, 2, None), (3, 0, "7")], 1)
