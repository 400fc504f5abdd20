"""Replays of batches that do not fit in memory. A directory serves as the bucket."""

import pyarrow as pa

import jjq
from jjq.storage import decoded_rows, disk_cache
from tests.support.cold import evict_everything
from tests.support.redaction import add_sealed, email, people, short_recheck, without  # noqa: F401


def test_replay_from_disk_equals_a_plain_read_and_keeps_no_redacted_value(tmp_path, monkeypatch):
    disk = disk_cache.DiskCache()
    monkeypatch.setattr(decoded_rows, "DISK", disk)
    monkeypatch.setattr(decoded_rows, "_CHUNK_BYTES", 30_000)
    monkeypatch.setattr(disk_cache, "_FREE_BYTES", 0)
    tags = pa.array([[{"name": str(user)}] * (user % 3) if user % 7 else None for user in range(5000)])
    rows = people(range(5000)).append_column("tags", tags)

    def is_on_disk(user: int) -> bool:
        spilled = [copy.on_drop.__self__ for copy in disk._copies.values()]
        return any(email(user).encode() in rows._mapping.to_pybytes() for rows in spilled)

    def replay(subscriber: jjq.Subscriber) -> list[dict]:
        values = []
        while records := subscriber.poll(333):
            values += [record.value for record in records]
        assert store.context.hot.await_prefetches()
        return values

    (bucket := tmp_path / "bucket").mkdir()
    with jjq.open(tmp_path / "store", hot_bytes=200_000, maintenance=False) as store:
        store.set_cold_store(bucket.as_uri())
        topic = store.create_topic("visits", schema=rows.schema, compression="zstd", sync="none")
        add_sealed(store, rows)
        evict_everything(store)
        plain = topic.read().read_all().to_pylist()  # before the replay, whose cache it would use
        first, second = (store.create_subscriber("visits", start="earliest") for _ in range(2))
        begun = [record.value for record in second.poll(10)]
        assert replay(first) == plain == rows.to_pylist()
        assert is_on_disk(4000)

        assert store.redact("visits", "user = 4000", columns=["email"]) == 1
        assert not is_on_disk(4000)
        assert begun + replay(second) == without(plain, [4000], ["email"])
        assert not is_on_disk(4000)
