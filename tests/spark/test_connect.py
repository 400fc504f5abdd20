"""jjq on Spark Connect. The tests share one server, and each has a session of its own."""

import pytest

import jjq
from tests.spark.programs import merge_job, overwrites_job, rewrite_job, totals_job
from tests.spark.programs.totals_job import ORDERS, sums
from tests.support import stream_overwrites
from tests.support.spark_applications import connect_application
from tests.support.spark_programs import with_connect
from tests.support.tiers import by_tier

pytestmark = [with_connect, pytest.mark.timeout(600)]

# Spark Connect has stream writers of its own, whose `start` and `toTable` jjq wraps.
CHECKS_OF_THE_WRITERS = [
    stream_overwrites.every_spelling_declares_the_columns,
    stream_overwrites.table_without_partitions_takes_every_overwrite,
]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with connect_application(tmp_path_factory.mktemp("connect")) as application:
        yield application


def test_running_totals_count_each_order_once(server, store, tmp_path):
    totals = totals_job.create_topics(store)
    earlier = {"customer": 1, "cents": 2**60 + 1}
    totals.push(earlier)
    server.run(totals_job.catch_up, store.location, tmp_path / "checkpoint")
    assert sums(totals.table().to_pylist()) == sums([earlier, *ORDERS])


def test_lookup_raises_the_error_of_a_missing_table(server, store):
    assert server.run(totals_job.code_of_missing_table, store.location) == jjq.TopicNotFound.code


def test_overwrites_give_the_same_rows_as_in_a_classic_session(server, tmp_path):
    checks = by_tier(default=CHECKS_OF_THE_WRITERS, full=list(stream_overwrites.CHECKS))
    assert server.run(overwrites_job.check_overwrites, tmp_path, checks) == checks


def test_merges_read_only_their_keys(server, store):
    merge_job.assert_merges_read_only_their_keys(server, store)


@pytest.mark.exhaustive
def test_tasks_rewrite_segments(store, tmp_path_factory):
    folder = tmp_path_factory.mktemp("faulty")
    rewrite_job.install_faults(folder)
    with connect_application(folder) as faulty_server:
        rewrite_job.assert_tasks_rewrite(faulty_server, store, {"path": store.location})
