"""Uploads in several parts: a throttled completion, and files with more parts than the service accepts."""

import os

import pyarrow as pa
import pytest

import jjq
from jjq.storage.bucket import object_store
from jjq.storage.bucket.object_store import OWNER, ObjectStore
from tests.support import clouds

pytestmark = pytest.mark.slow
CONTENT = os.urandom(11 << 20)  # two parts
S3_BYTES = 10_000 * (10 << 20)
SMALL_LIMIT = 600_000


@pytest.fixture
def relay(minio):
    with clouds.Relay(minio.port) as server:
        yield server


@pytest.fixture
def objects(bucket, relay):
    created = ObjectStore(bucket.through(relay.port).url)
    created.put(OWNER, b"")
    relay.requests.clear()
    return created


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(CONTENT)
    return tmp_path / "file"


def refusal(status, code):
    return status, {}, b"<Error><Code>%s</Code><Message>refused</Message></Error>" % code


def is_completion(request):
    return request.method == "POST" and "uploadId" in request.query


def refuse_first_completion(relay, reply, *, is_applied=False):
    def intercept(request):
        if not is_completion(request) or sum(map(is_completion, relay.requests)) > 1:
            return None
        if is_applied:
            relay.answer(request)
        return reply

    relay.intercept = intercept


def test_undisturbed_upload_is_sent_once(objects, relay, path):
    objects.put_file("data/a", path)
    assert [request.method for request in relay.requests] == ["HEAD", "POST", "PUT", "PUT", "POST", "HEAD"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("reply", "is_applied"),
    [
        (refusal(503, b"SlowDown"), False),
        (refusal(200, b"SlowDown"), False),
        (refusal(500, b"InternalError"), False),
        (refusal(500, b"InternalError"), True),
    ],
    ids=["throttled", "throttled in the body", "failed", "failed after it took effect"],
)
@pytest.mark.parametrize("source", ["file", "bytes"])
def test_upload_survives_one_failed_completion(objects, relay, bucket, path, reply, is_applied, source):
    refuse_first_completion(relay, reply, is_applied=is_applied)
    objects.put_many({"data/a": path if source == "file" else CONTENT})
    assert bucket.get("data/a") == CONTENT


def test_upload_that_takes_longer_than_the_retry_period_is_repeated(objects, relay, bucket, path, monkeypatch):
    monkeypatch.setattr(object_store, "THROTTLED_S", 0.001)
    refuse_first_completion(relay, refusal(503, b"SlowDown"))
    objects.put_file("data/a", path)
    assert bucket.get("data/a") == CONTENT


def test_upload_that_is_never_completed_fails(objects, relay, bucket, path, monkeypatch):
    monkeypatch.setattr(object_store, "THROTTLED_S", 0.001)
    relay.intercept = lambda request: refusal(404, b"NoSuchUpload") if is_completion(request) else None
    with pytest.raises(jjq.ObjectStoreUnavailable):
        objects.put_file("data/a", path)
    assert "data/a" not in bucket.sizes()


def test_parts_have_the_size_on_which_the_limit_is_based(objects, relay, path):
    objects.put_file("data/a", path)
    (first_part,) = [request for request in relay.requests if request.query.get("partNumber") == "1"]
    length = first_part.headers["x-amz-decoded-content-length"] or first_part.headers["content-length"]
    assert 10_000 * int(length) == S3_BYTES


@pytest.mark.parametrize(
    ("size", "error", "methods"),
    [(S3_BYTES, jjq.ObjectStoreUnavailable, {"HEAD", "POST"}), (S3_BYTES + 1, jjq.RecordTooLarge, {"HEAD"})],
)
def test_upload_starts_only_up_to_the_limit(objects, relay, path, size, error, methods):
    relay.intercept = lambda request: None if request.method == "HEAD" else refusal(403, b"AccessDenied")
    os.truncate(path, size)  # a sparse file
    with pytest.raises(error):
        objects.put_file("data/a", path)
    assert {request.method for request in relay.requests} == methods


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr(object_store, "MAX_OBJECT_BYTES", {"s3": SMALL_LIMIT}, raising=False)


def random_rows(start, end):
    return pa.table({"id": range(start, end), "body": [os.urandom(10_000) for _ in range(start, end)]})


@pytest.mark.usefixtures("small_limit")
def test_large_object_over_the_limit_is_refused_and_fits_in_parts(shared):
    store = shared.open()
    topic, content = store.create_topic("t"), CONTENT[: 2 * SMALL_LIMIT]
    with pytest.raises(jjq.RecordTooLarge) as caught:
        topic.push_file(content)
    assert not caught.value.retryable
    assert (topic.count(), shared.files(), shared.sql("SELECT 1 FROM uploads")) == (0, [], [])
    topic.push_file(content[:SMALL_LIMIT])
    topic.push_file(content[SMALL_LIMIT:])
    assert (topic.count(), len(shared.files())) == (2, 2)


@pytest.mark.usefixtures("small_limit")
def test_segment_over_the_limit_is_refused_and_fits_with_lower_segment_bytes(shared):
    store, rows = shared.open(), random_rows(0, 100)
    topic = store.create_topic("t", schema=rows.schema)
    with pytest.raises(jjq.RecordTooLarge):
        topic.push_table(rows)
    assert (topic.count(), shared.files()) == (0, [])
    store.alter_topic("t", segment_bytes=SMALL_LIMIT // 4).push_table(rows)
    assert topic.read().read_all()["body"] == rows["body"]


@pytest.mark.usefixtures("small_limit")
def test_snapshot_over_the_limit_keeps_the_records_and_fits_with_more_partitions(shared):
    store, rows = shared.open(), random_rows(0, 100)
    settings = {"schema": rows.schema, "key": "id", "history": "1 ms", "segment_bytes": SMALL_LIMIT // 4}
    topic = store.create_topic("t", **settings)
    topic.push_table(rows)
    store.create_topic("other", retention="1 ms").push(bytes(300 << 10))
    assert len(store.maintain(grace_us=0).errors) >= 1
    assert (topic.offsets()[0].start, store.topic("other").count()) == (0, 0)
    current_rows = topic.table().sort_by("id")
    assert current_rows["body"] == rows["body"]

    copy = store.create_topic("copy", partitions=4, **settings)
    copy.push_table(current_rows)
    store.delete_topic("t")
    assert store.maintain(grace_us=0).errors == []
    assert all(offsets.start == offsets.end > 0 for offsets in copy.offsets())
    assert copy.table().sort_by("id")["body"] == rows["body"]
