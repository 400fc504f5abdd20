"""A store works in a database that publishes all its tables, as Debezium does by default."""

import os

import pytest

from tests.support.shared import local_shared

pytestmark = pytest.mark.slow


def test_every_table_has_a_replica_identity(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path) as shared:
        tables = shared.sql(
            "SELECT relname, relreplident = 'f' OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) "
            "FROM pg_class c WHERE relkind = 'r' AND relnamespace = current_schema()::regnamespace"
        )
    assert "segments" in dict(tables)
    assert [name for name, has_identity in tables if not has_identity] == []


def test_published_store_of_an_older_version_takes_commits_and_deletes(database, tmp_path):
    rows = [{"id": each, "photo": os.urandom(10_000)} for each in range(100)]
    with local_shared(database, tmp_path) as shared:
        shared.open().create_topic("users", schema={"id": int, "photo": bytes}, key="id").push_many(rows)
        assert shared.sql("UPDATE commit_times SET committed_at = committed_at - 3600000000 RETURNING 1")
        shared.sql("ALTER TABLE commit_times REPLICA IDENTITY DEFAULT")
        shared.sql("DELETE FROM meta WHERE key = 'addition postgres/0005_replica_identity'")
        database.sql("CREATE PUBLICATION everything FOR ALL TABLES")
        store = shared.open()
        store.topic("users").push_many(rows)
        assert store.topic("users").read().read_all().num_rows == 200
        store.delete_topic("users")
        assert store.topics() == []
