"""A commit or swap stores its statement's details with its version, for as long as the version is listed."""

import pyarrow as pa
import pytest

import jjq
from jjq.history.versions import WriteDetails

ROWS = pa.table({"id": [1, 2]})
MERGE = WriteDetails("merge", 2, 0, None, "a" * 32)


def commit(store, topic, *batch, **options):
    with store.stage() as stage:
        stage.write(topic, ROWS)
        return store.commit(stage.finish(), *batch, **options)


def test_details_belong_to_their_own_version(store):
    topic = store.create_topic("t", schema=ROWS.schema)
    topic.push({"id": 0})  # the commit first records a version for this
    commit(store, topic, "job", 0, details=MERGE)
    assert commit(store, topic, "job", 0, details=WriteDetails("update")).duplicate
    commit(store, topic)
    draft = store.draft_topic("t", mode="overwrite")
    commit(store, draft, details=WriteDetails("append"))  # a draft has no versions
    topic = store.swap_topic(draft, details=WriteDetails("truncate"))
    commit(store, topic, details=WriteDetails("stream"))
    topic = store.rename_topic("t", "u")

    operations = [version.operation for version in reversed(topic.versions())]
    assert operations == ["create", "push", "append", "append", "overwrite", "append", "rename"]
    assert topic.version_details() == {2: MERGE, 4: WriteDetails("truncate"), 5: WriteDetails("stream")}
    assert list(topic.version_details(5)) == [5]
    assert topic.version_details(statement_id="a" * 32) == {2: MERGE}
    assert topic.version_details(statement_id="b" * 32) == {}


@pytest.mark.parametrize(
    "details", ["merge", ("merge",), ("Merge\0", 1, 1, 1, None), ("merge", -1, 0, 0, None), ("merge", 0, 0, 0, "x")]
)
def test_invalid_details_are_refused(store, details):
    topic = store.create_topic("t", schema=ROWS.schema)
    with pytest.raises(jjq.InvalidArgument):
        commit(store, topic, details=details)
    assert len(topic.read().read_all()) == 0


def test_details_are_deleted_with_their_table(store, location):
    topic = store.create_topic("t", schema=ROWS.schema)
    commit(store, topic, details=MERGE)
    with jjq.open(location, maintenance=False) as local_store:
        driver = local_store.engine.context.catalog.driver
        query = {"origin": topic.id, "oldest": 0, "statement_id": ""}
        assert len(driver.rows("version_details", **query)) == 1
        store.delete_topic("t")
        assert driver.rows("version_details", **query) == []
