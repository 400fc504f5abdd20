"""What a redaction downloads from a bucket, and what it leaves there."""

import pytest

from jjq.storage.rewriter import SegmentWriter
from tests.support.cold import maintain
from tests.support.costs import counting
from tests.support.redaction import (
    add_copies,
    add_sealed,
    email,
    emails,
    people,
    records,
    short_recheck,  # noqa: F401
    visits,
    without,
)

pytestmark = pytest.mark.slow


def holders(shared):
    tables = shared.sql("SELECT tablename FROM pg_tables WHERE schemaname = %s", shared.schema)
    contents = {name: str(shared.sql(f"SELECT t::text FROM {name} t")).encode() for (name,) in tables}
    contents |= {key: bytes(shared.bucket.get(key)) for key in shared.bucket.sizes()}
    secret = email(117).encode()
    return [name for name, data in contents.items() if secret in data or secret.hex().encode() in data]


def test_no_pack_or_database_row_keeps_the_values(shared):
    store = shared.open()
    visits(store, partitions=3).push_file(email(117).encode(), {"user": 117})
    before = records(store)
    assert len(holders(shared)) == 3  # a pack, the large object, and the table of inline records
    assert store.redact("visits", "user = 117") == 3
    maintain(store)
    assert holders(shared) == []
    assert records(store) == without(before, {117})


def test_no_object_that_topics_share_keeps_the_values(shared):
    store = shared.open()
    version = visits(store).versions()[0].version
    add_copies(store)
    assert store.redact("visits", "user = 117") == 2
    maintain(store)
    assert holders(shared) == []
    assert emails(store, version=version) == [None if user == 117 else email(user) for user in [*range(301), 117]]
    assert store.verify().ok


@pytest.mark.exhaustive
def test_ten_thousand_ids_download_little_more_than_their_segment(shared, bucket_proxy):
    store = shared.open()
    topic = store.create_topic("visits", schema=people([0]).schema, compression=None)
    for start in range(0, 400_000, 40_000):
        add_sealed(store, people(range(start, start + 40_000)))
    store.set_cold_store(shared.bucket.through(bucket_proxy.port).url)
    size = topic.describe()["bytes"]
    assert store.redact("visits", f"user IN {tuple(range(40_000, 60_000, 2))}") == 10_000
    assert size / 20 < bucket_proxy.downloaded < size / 3


def test_partitions_without_a_match_add_no_round_trips(shared):
    store, found = shared.open(), []
    for partitions in (2, 42):
        topic = store.create_topic(f"t{partitions}", schema=people([0]).schema, partitions=partitions)
        topic.push_table(people(range(500)), key="user")
        with counting() as costs:
            assert store.redact(topic.name, "user = 17") == 1
        found.append(costs.round_trips)
    assert found[1] <= found[0] + 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", ["write", "persist"])
def test_a_segment_that_is_sealed_during_its_rewrite_is_redacted_again(shared, monkeypatch, step):
    def overtaken(*arguments, **options):
        monkeypatch.undo()
        assert maintain(shared.open()).compacted
        return getattr(SegmentWriter, step)(*arguments, **options)

    store = shared.open()
    visits(store)
    before = records(store)
    monkeypatch.setattr(SegmentWriter, step, overtaken)
    assert store.redact("visits", "user = 300") == 1
    assert records(store) == without(before, {300})
