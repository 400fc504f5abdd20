"""The differences between S3, GCS and Azure. Settings that name a real host are inspected, never used."""

import collections
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pyarrow.fs
import pytest

import jjq
from jjq import recovery
from jjq.storage.bucket import aws, object_store, object_url, s3_lock
from jjq.storage.bucket.gcs import range_reader
from jjq.storage.bucket.object_store import OWNER, ObjectStore
from tests.support import clouds, services
from tests.support.cold import history, maintain, numbered, values

OVERWRITE = (
    "import sys, jjq.storage.bucket.object_store as module; module.ObjectStore(sys.argv[1]).put(module.OWNER, b'new')"
)
CONFIG = """
[default]
endpoint_url = http://127.0.0.1:1
[profile local]
region = eu-central-2
endpoint_url = http://127.0.0.1:2
services = mine
[services mine]
s3 =
  endpoint_url = http://127.0.0.1:3
"""


@pytest.fixture(autouse=True)
def dummy_credentials(monkeypatch):
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "CLOUD_STORAGE_"))]:
        monkeypatch.delenv(name)
    for name, value in services.DUMMY_CREDENTIALS.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def relay(minio):
    with clouds.Relay(minio.port) as server:
        yield server


@pytest.fixture
def objects(bucket, relay):
    return ObjectStore(bucket.through(relay.port).url)


@pytest.mark.parametrize(
    ("variables", "query", "endpoint"),
    [
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:4/"}, "", "http://127.0.0.1:4"),
        ({"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:5"}, "?region=auto", "http://127.0.0.1:5"),
        (
            {"AWS_ENDPOINT_URL": "http://127.0.0.1:4", "AWS_ENDPOINT_URL_S3": "http://127.0.0.1:5"},
            "",
            "http://127.0.0.1:5",
        ),
        ({"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:5"}, "?endpoint_override=127.0.0.1:6", "127.0.0.1:6"),
        ({"AWS_ENDPOINT_URL": ""}, "", "http://127.0.0.1:1"),
        ({"AWS_PROFILE": "local"}, "", "http://127.0.0.1:3"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:4", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true"}, "", None),
    ],
)
def test_s3_endpoint_precedence(monkeypatch, tmp_path, variables, query, endpoint):
    (tmp_path / "config").write_text(CONFIG)
    for name, value in {"AWS_CONFIG_FILE": str(tmp_path / "config"), **variables}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(pyarrow.fs, "S3FileSystem", dict)
    monkeypatch.setattr(pyarrow.fs, "resolve_s3_region", lambda _: "asked Amazon")
    settings, _ = object_url.connect(f"s3://bucket/prefix{query}")
    assert settings.get("endpoint_override") == endpoint
    assert (settings["region"] == "asked Amazon") == (endpoint is None)


@pytest.mark.parametrize(
    ("variables", "query", "region"),
    [
        ({}, "", "us-east-1"),
        ({"AWS_PROFILE": "local"}, "", "eu-central-2"),
        ({"AWS_PROFILE": "local"}, "?endpoint_override=127.0.0.1:6", "eu-central-2"),
        ({"AWS_PROFILE": "local", "AWS_DEFAULT_REGION": "sa-east-1"}, "", "sa-east-1"),
        ({"AWS_PROFILE": "local", "AWS_REGION": "sa-east-1"}, "?region=auto", "auto"),
    ],
)
def test_s3_region_precedence_with_an_endpoint(monkeypatch, tmp_path, variables, query, region):
    (tmp_path / "config").write_text(CONFIG)
    monkeypatch.delenv("AWS_REGION")
    for name, value in {"AWS_CONFIG_FILE": str(tmp_path / "config"), **variables}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(pyarrow.fs, "S3FileSystem", dict)
    assert object_url.connect(f"s3://bucket/prefix{query}")[0]["region"] == region


@pytest.mark.parametrize(
    ("settings", "directory", "endpoint"),
    [
        ({"region": "eu-west-1"}, "b/a b/id", "https://b.s3.eu-west-1.amazonaws.com/a%20b/id"),
        ({"region": "cn-north-1"}, "b.c", "https://s3.cn-north-1.amazonaws.com.cn/b.c"),
        ({"region": "us-iso-east-1"}, "b/p", None),
        ({"region": "us-east-1"}, "b--use1-az4--x-s3/p", None),
        ({"endpoint_override": "http://s3.test:9000"}, "b/p", "http://s3.test:9000/b/p"),
        ({"endpoint_override": "s3.test", "force_virtual_addressing": True}, "b/p", "https://b.s3.test/p"),
        ({"endpoint_override": "127.0.0.1:9", "force_virtual_addressing": True}, "b/p", "https://127.0.0.1:9/b/p"),
    ],
)
def test_s3_endpoint_for_deletions(settings, directory, endpoint):
    assert aws.endpoint_below(settings, directory) == endpoint


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "/a%20b%2B%C3%B6=1"])
def test_s3_deletion_writes_no_marker(bucket, relay, prefix):
    objects = ObjectStore(bucket.through(relay.port).url.replace("?", f"{prefix}?"))
    objects.put(OWNER, b"1")
    objects.put_many({"top": b"2", "data/kept": b"3", "data/a": b"4", "data/b": b"5"})
    relay.requests.clear()
    objects.delete_many(["top", "data/a", "data/b", "data/missing"])
    assert collections.Counter(each.method for each in relay.requests) == {"HEAD": 4, "DELETE": 3}
    assert objects.list() | objects.list("data") == {OWNER: 1, "data": None, "data/kept": 1}


@pytest.fixture
def created(monkeypatch):
    """The S3 file systems that have been created."""
    build, once, found = pyarrow.fs.S3FileSystem, pyarrow.fs.AwsStandardS3RetryStrategy(max_attempts=1), []

    def create(**settings):
        found.append(settings)
        return build(**settings, retry_strategy=once)

    monkeypatch.setattr(pyarrow.fs, "S3FileSystem", create)
    return found


@pytest.mark.slow
def test_s3_client_outlasts_an_outage(bucket, bucket_proxy, created):
    objects = ObjectStore(bucket.through(bucket_proxy.port).url)
    with bucket_proxy.outage(), pytest.raises(jjq.ObjectStoreUnavailable):
        objects.size("a")
    assert (objects.size("a"), len(created)) == (None, 1)


@pytest.mark.slow
def test_s3_client_is_not_created_during_a_request(objects, relay, created, monkeypatch):
    """pyarrow 27 would wait for the request while it holds the GIL."""
    for name in ("_DRAIN_S", "_OPEN_S", "_WAIT_S"):
        monkeypatch.setattr(s3_lock, name, 0.05)
    objects.put("data/a", b"1")
    arrived, answer = threading.Event(), threading.Event()

    def stall():
        arrived.set()
        answer.wait()

    relay.intercept = lambda request: stall() if request.path.endswith("/slow") else None
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(objects.size, "slow")
        try:
            arrived.wait()
            with pytest.raises(jjq.ObjectStoreUnavailable):
                objects.delete("data/a")  # needs a file system of its own
            assert (objects.get("data/a"), len(created)) == (b"1", 1)
        finally:
            answer.set()
    objects.delete("data/a")
    assert (slow.result(), objects.size("data/a"), len(created)) == (None, None, 2)


def refusal(status, code):
    return status, {}, b"<Error><Code>%s</Code><Message>refused</Message></Error>" % code


@pytest.mark.slow
@pytest.mark.parametrize("reply", [refusal(503, b"SlowDown"), refusal(429, b"TooManyRequests")], ids=["s3", "r2"])
def test_s3_throttling_is_waited_out(objects, relay, created, monkeypatch, tmp_path, reply):
    monkeypatch.setattr(object_store, "_FIRST_PAUSE_S", 0.001)
    objects.put(OWNER, b"")
    relay.requests.clear()
    relay.intercept = lambda request: (
        reply if sum(each.method == request.method for each in relay.requests) < 6 else None
    )
    (tmp_path / "file").write_bytes(b"content")
    objects.put_file("data/a", tmp_path / "file")
    assert objects.get("data/a") == b"content"
    objects.delete("data/a")
    assert objects.size("data/a") is None
    monkeypatch.setattr(object_store, "THROTTLED_S", 0.05)
    relay.intercept = lambda _: reply
    with pytest.raises(jjq.ObjectStoreUnavailable):
        objects.get("data/a")
    relay.requests.clear()
    relay.intercept = lambda _: refusal(403, b"AccessDenied")
    with pytest.raises(jjq.ObjectStoreUnavailable):
        objects.get("data/a")
    assert len(relay.requests) == 1


@pytest.mark.slow
def test_gcs_archives_restores_and_reads_only_ranges(tmp_path):
    with clouds.Gcs() as gcs:
        with jjq.open(tmp_path / "store", maintenance=False) as store:
            store.set_cold_store(gcs.url)
            history(store)
            assert maintain(store).evicted == 3
        recovery.restore(gcs.url, tmp_path / "restored", adopt=True)
        with jjq.open(tmp_path / "restored", maintenance=False) as store:
            assert values(store.topic("t")) == numbered(0, 30)
            store.delete_topic("t")
            assert maintain(store).cold_deleted == 3
    assert {each.headers["Range"] is None for each in gcs.requests if each.query.get("alt") == "media"} == {False}


@pytest.mark.slow
def test_gcs_read_retries_and_tells_a_missing_object_from_an_outage():
    with clouds.Gcs() as gcs:
        gcs.objects = {f"prefix/{OWNER}": b"", "prefix/data/a": b"0123456789"}
        file, failures = ObjectStore(gcs.url).open("data/a"), [(429, {}, b""), (502, {}, b"")]
        gcs.intercept = lambda _: failures.pop() if failures else None
        assert file.read(2, 3).to_pybytes() == b"234"
        del gcs.objects["prefix/data/a"]
        with pytest.raises(FileNotFoundError):
            file.read(2, 3)
        gcs.objects.clear()
        with pytest.raises(jjq.ObjectStoreUnavailable):
            file.read(2, 3)


def test_gcs_reads_send_default_credentials_and_refresh_them_when_they_expire(monkeypatch):
    class AuthError(Exception):
        pass

    class Credentials:
        valid, tokens = False, iter(["one", "two"])

        def refresh(self, _):
            self.valid, self.token = True, next(self.tokens, None)
            if self.token is None:
                raise AuthError

        def apply(self, headers):
            headers["authorization"] = f"Bearer {self.token}"

    credentials = Credentials()
    google_auth = SimpleNamespace(default=lambda _: (credentials, None), GoogleAuthError=AuthError, Request=object)
    monkeypatch.setattr("jjq.storage.bucket.gcs.import_module", lambda _: google_auth)
    with clouds.Gcs() as gcs:
        gcs.objects = {"a": b"0123456789"}
        read = range_reader(gcs.url.replace("anonymous@", ""))
        for valid in (False, True, False):
            credentials.valid = valid
            assert read("bucket/a", 2, 3).to_pybytes() == b"234"
        credentials.valid = False
        with pytest.raises(OSError, match="ACCESS_DENIED"):
            read("bucket/a", 2, 3)
    assert [each.headers["Authorization"] for each in gcs.requests] == ["Bearer one", "Bearer one", "Bearer two"]


@pytest.mark.parametrize("has_key", [True, False])
@pytest.mark.parametrize(
    ("location", "blob_host"),
    [
        ("box@acct.dfs.core.windows.net/p", ".blob.core.windows.net"),
        ("box@acct.blob.core.windows.net/p", ".blob.core.windows.net"),
        ("acct.blob.core.windows.net/box/p", ".blob.core.windows.net"),
        ("acct@box/p", ".blob.core.windows.net"),
        ("box@acct.dfs.core.chinacloudapi.cn/p", ".blob.core.chinacloudapi.cn"),
        ("acct.blob.core.usgovcloudapi.net/box/p", ".blob.core.usgovcloudapi.net"),
        ("box@acct.z12.blob.storage.azure.net/p", ".z12.blob.storage.azure.net"),
        ("acct@127.0.0.1:10000/box/p", "127.0.0.1:10000"),
    ],
)
def test_azure_hosts(monkeypatch, location, blob_host, has_key):
    if not has_key:
        monkeypatch.delenv("AZURE_STORAGE_KEY")
    client, path = object_url.connect(f"abfss://{location}" + ("" if has_key else "?credential_kind=anonymous"))
    settings = client.__reduce__()[1][0]
    assert (settings["account_name"], path, settings["blob_storage_authority"]) == ("acct", "box/p", blob_host)
    assert settings["dfs_storage_authority"] == blob_host.replace("blob", "dfs")


@pytest.mark.parametrize("mark", ["", "?"])
def test_azure_sas_token_is_sent_as_the_query_and_never_shown(monkeypatch, mark):
    monkeypatch.delenv("AZURE_STORAGE_KEY")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"{mark}sv=2022-11-02&sp=r&sig=hunter2")
    with clouds.Relay(None) as server:
        server.intercept = lambda _: (403, {}, b"")
        with pytest.raises(jjq.ObjectStoreUnavailable) as raised:
            ObjectStore(f"abfs://acct@127.0.0.1:{server.port}/box/p?enable_tls=false").open("a")
    assert (server.requests[0].path, server.requests[0].query["sig"]) == ("/acct/box/p/a", "hunter2")
    assert "hunter2" not in str(raised.value)


@pytest.mark.slow
def test_azure_overwrite_that_fails_at_any_request_keeps_a_whole_object(azurite):
    bucket = azurite.new_bucket()
    with clouds.Relay(azurite.port) as relay:
        objects = ObjectStore(bucket.through(relay.port).url)
        objects.put(OWNER, b"old")
        assert bucket.sizes() == {OWNER: 3}
        for allowed in range(len(relay.requests) + 1):
            relay.requests.clear()
            relay.intercept = lambda _, allowed=allowed: refusal(403, b"No") if len(relay.requests) > allowed else None
            # pyarrow holds the GIL while it discards a failed upload, so the relay needs another process.
            failed = subprocess.run([sys.executable, "-c", OVERWRITE, objects.url], timeout=60, check=False).returncode
            assert bucket.get(OWNER) in ((b"old", b"new") if failed else (b"new",))
        assert bucket.get(OWNER) == b"new"


@pytest.mark.parametrize("through_proxy", [False, True])
def test_gcs_reads_share_a_connection(monkeypatch, through_proxy):
    with clouds.Gcs() as gcs, clouds.Relay(gcs.port) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "" if through_proxy else "127.0.0.1")
        gcs.objects, connections = {"a": b"0123456789"}, set()
        (proxy if through_proxy else gcs).intercept = lambda _: connections.add(threading.current_thread())
        read = range_reader(gcs.url)
        assert b"".join(read("bucket/a", at, 1) for at in range(10)) == gcs.objects["a"]
    assert (len(connections), len(proxy.requests)) == (1, 10 * through_proxy)
