"""`jjq export --change-feed`."""

import pyarrow as pa
import pytest

from jjq.base.clock import format_iso

pytestmark = pytest.mark.sampled(2, fast=1)


def changes(cli, *options, **expectations):
    return [tuple(row.values()) for row in cli.lines("export", "t", "--change-feed", *options, **expectations)]


@pytest.fixture
def correction(cli):
    """The version of a correction that follows two rows and precedes one."""
    with cli.open() as store:
        topic = store.create_topic("t", schema={"n": int})
        topic.push_many([{"n": 1}, {"n": 2}])
        store.overwrite_topic("t", pa.table({"n": [-1]}), "n < 2")
        version = store.topic("t").versions(1)[0]
        topic.push({"n": 3})
    return version


@pytest.mark.slow
def test_feed_crosses_a_correction_from_a_version_or_time(cli, correction):
    number = correction.version
    all_changes = [(1, "delete"), (-1, "insert"), (3, "insert")]
    assert changes(cli, "--starting-version", str(number)) == all_changes
    assert changes(cli, "--start", format_iso(correction.timestamp)) == all_changes
    one_version = ("--starting-version", str(number), "--ending-version", str(number))
    assert changes(cli, *one_version, "--metadata", "commit_version", "--where", "n > 0") == [(1, "delete", number)]
    assert changes(cli) == [(2, "insert"), (-1, "insert"), (3, "insert")]


@pytest.mark.slow
def test_lost_correction_fails_unless_it_is_skipped(cli, correction):
    with cli.open() as store:
        store.erase_replaced("t")
    start = ("--starting-version", str(correction.version))
    assert "--on-data-loss skip" in cli.error("export", "t", "out.csv", "--change-feed", *start)
    assert not (cli.directory / "out.csv").exists()
    assert changes(cli, *start, "--on-data-loss", "skip", said=True) == [(2, "insert"), (-1, "insert"), (3, "insert")]


def test_keyed_topic_gives_earlier_values(cli):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int, "n": int}, key="id")
        topic.push_many([{"id": 1, "n": 1}, {"id": 1, "n": 2}])
    assert changes(cli, "--columns", "n") == [(1, "insert"), (1, "update_preimage"), (2, "update_postimage")]


@pytest.mark.embedded
@pytest.mark.parametrize(
    "options",
    [
        "--starting-version 1",
        "--ending-version 1",
        "--change-feed --changes",
        "--change-feed --latest-by-key",
        "--change-feed --format delta",
        "--change-feed --starting-version 1 --start earliest",
        "--change-feed --ending-version 1 --end latest",
    ],
)
def test_conflicting_options_are_refused(cli, options):
    cli.error("export", "t", "out.csv", *options.split(), code=2)
