"""URLs, providers and credentials."""

import json
import pickle
import shutil
import traceback

import pytest

import jjq
from jjq import recovery
from jjq.storage.bucket import object_store
from jjq.storage.bucket.object_url import check_url
from tests.support import services
from tests.support.cold import history, maintain, numbered, values
from tests.support.stores import assert_intact


@pytest.mark.parametrize(
    "given",
    [
        "s3://key:hunter2@bucket/prefix",
        "s3://key:hunter2/more@bucket/prefix",
        "s3://bucket?secret_key=hunter2",
        "s3://bucket?endpoint_override=key:hunter2@127.0.0.1",
        "abfs://account@container/prefix?sv=1&sig=hunter2",
        "s3://bucket?scheme=ftp",
        "s3://bucket?request_timeout=soon",
        "s3:///prefix",
        "ftp://127.0.0.1/x",
        "file://relative/path",
        "bucket/prefix",
        "",
        None,
    ],
)
def test_invalid_url_is_refused_without_repeating_a_secret(given):
    with pytest.raises(jjq.InvalidArgument) as raised:
        check_url(given)
    assert "hunter2" not in str(raised.value)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "provider",
    ["file", pytest.param("minio", marks=pytest.mark.slow), pytest.param("azurite", marks=pytest.mark.exhaustive)],
)
@pytest.mark.slow
def test_life_cycle_on_each_provider(provider, tmp_path, request):
    url = tmp_path / "cold stör #1" if provider == "file" else request.getfixturevalue(provider).new_bucket().url
    large = bytes(range(256)) * (160 << 10)  # several parts
    with jjq.open(tmp_path / "store") as store:
        store.set_cold_store(url)
        history(store)
        store.create_topic("files", local_retention_bytes=0).push_file(large)
        assert maintain(store).evicted == 4
        with store.open_object(store.create_subscriber("files", start="earliest").pop()) as file:
            assert file.read() == large
        store.delete_topic("files")
        assert maintain(store).cold_deleted == 1
    recovery.restore(url, tmp_path / "restored", adopt=True)
    with jjq.open(tmp_path / "restored") as store:
        assert values(store.topic("t")) == numbered(0, 30)
        store.delete_topic("t")
        assert maintain(store).cold_deleted == 3
        assert assert_intact(store).unknown == []


def test_url_changes_only_to_a_place_that_has_the_objects(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    with jjq.open(tmp_path / "store") as store:
        with pytest.raises(jjq.InvalidArgument):
            store.set_cold_store(store.path / "cold")
        topic = history(store)
        assert maintain(store).evicted == 0
        store.set_cold_store(old)
        maintain(store)
        with pytest.raises(jjq.InvalidArgument):
            store.set_cold_store(new)
        shutil.move(old, new)
        for attempt in (lambda: values(topic), lambda: store.set_cold_store(old)):
            with pytest.raises(jjq.ObjectStoreUnavailable):
                attempt()
        store.set_cold_store(new)
        assert values(topic) == numbered(0, 30)
        assert store.cold_status()["warning"] is None


def test_earlier_copy_cannot_claim_the_same_prefix(tmp_path):
    jjq.open(tmp_path / "a").close()
    with jjq.open(shutil.copytree(tmp_path / "a", tmp_path / "b")) as copy, jjq.open(tmp_path / "a") as original:
        original.set_cold_store(tmp_path / "cold")
        with pytest.raises(jjq.InvalidArgument, match="adopt=True"):
            copy.set_cold_store(tmp_path / "cold")


@pytest.mark.parametrize(
    "setting", [{"local_retention": 3}, {"local_retention": "soon"}, {"local_retention_bytes": -1}]
)
def test_invalid_local_retention(tmp_path, setting):
    with jjq.open(tmp_path / "store") as store, pytest.raises(jjq.InvalidArgument, match="local_retention"):
        store.create_topic("t", **setting)


@pytest.mark.slow
def test_failed_access_check_changes_nothing(tmp_path, url, bucket_proxy):
    with jjq.open(tmp_path / "store") as store:
        with bucket_proxy.outage(), pytest.raises(jjq.ObjectStoreUnavailable):
            store.set_cold_store(url)
        missing = url.replace(services.BUCKET, f"missing-{store.id}")
        with pytest.raises(jjq.ObjectStoreUnavailable):
            store.set_cold_store(missing)
        assert store.cold_status()["url"] is None
        assert "cold_store" not in json.loads((store.path / "jjq.json").read_text())
        store.set_cold_store(f"{missing}&allow_bucket_creation=true")
        assert "cold_store" in json.loads((store.path / "jjq.json").read_text())


@pytest.mark.slow
def test_wrong_credentials_are_an_outage_and_no_key_is_stored_or_shown(store, topic, monkeypatch):
    wrong = f"wrong-{services.SECRET_KEY}"
    with monkeypatch.context() as patched:
        patched.setenv("AWS_SECRET_ACCESS_KEY", wrong)
        object_store._clients.clear()
        with pytest.raises(jjq.ObjectStoreUnavailable) as raised:
            values(topic)
        shown = [traceback.format_exception(raised.value), store.maintain(), store.stats(), topic.plan(0, 0, 35)]
        assert store.stats()["cold"]["warning"]
    assert values(topic) == numbered(0, 35)
    store.close()
    stored = pickle.dumps(shown) + b"".join(path.read_bytes() for path in store.path.rglob("*") if path.is_file())
    assert services.SECRET_KEY.encode() not in stored
    assert services.ACCESS_KEY.encode() not in stored
