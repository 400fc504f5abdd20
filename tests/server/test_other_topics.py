"""A token cannot write to, alter or learn the name of a topic through a request about another one."""

import json
import urllib.error
import urllib.request

import pyarrow as pa
import pytest

import jjq
from tests.support.brokers import create_token_secret, serving
from tests.support.job_commits import backdated, commit_query, offsets_in, record_export

NARROW, WIDE = pa.schema({"n": pa.int32()}), pa.schema({"n": pa.int64(), "note": pa.string()})


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    path = tmp_path_factory.mktemp("broker") / "store"
    token = create_token_secret(path, "worker", read="jobs*", write="ledger*")
    with serving(path) as served:
        served.token = token
        yield served


@pytest.fixture
def local(broker):
    with jjq.open(broker.store, maintenance=False) as store:
        yield store


@pytest.fixture
def remote(broker):
    with jjq.connect(broker.flight, token=broker.token) as store:
        yield store


def http(broker, method, path, body=None):
    headers = {"Authorization": f"Bearer {broker.token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    try:
        response = urllib.request.urlopen(urllib.request.Request(broker.http + path, data, headers, method=method))
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


@pytest.mark.slow
def test_dead_letters_alter_only_a_topic_that_was_created_for_them(local, remote):
    local.create_topic("ledger", schema=NARROW)
    local.create_topic("jobs-wide", schema=WIDE)
    with pytest.raises(jjq.SchemaMismatch):
        remote.channel("jobs-wide", "c", create=True, dead_letter="ledger")
    jobs = local.create_topic("jobs", schema=NARROW)
    chosen = {"a": "ledger", "b": "ledger-new", "c": None}
    channels = [remote.channel("jobs", k, create=True, max_attempts=1, dead_letter=v) for k, v in chosen.items()]
    for row, schema in ({"n": 1}, NARROW), ({"n": 1 << 40, "note": "x"}, WIDE):
        jobs.push_table(pa.Table.from_pylist([row], schema), merge_schema=True)
        for each in channels:
            each.receive(timeout=30)[0].requeue()
    assert local.topic("ledger").schema == NARROW
    found = {name: local.topic(name).read().read_all()["n"].to_pylist() for name in ("ledger", "jobs.a.dead")}
    assert found == {"ledger": [1], "jobs.a.dead": [1 << 40]}
    assert local.topic("ledger-new").schema == local.topic("jobs.c.dead").schema == WIDE
    local.delete_channel("jobs", "c")
    assert remote.channel("jobs", "c", create=True).dead_letter == "jobs.c.dead"


def test_a_default_name_does_not_grant_writing_to_an_existing_topic(broker, local, remote):
    local.create_topic("jobs-raw")
    local.create_topic("jobs-raw.c.dead")
    for settings in ({}, {"dead_letter": "jobs-raw.c.dead"}):
        with pytest.raises(jjq.Forbidden):
            remote.channel("jobs-raw", "c", create=True, **settings)
    assert http(broker, "PUT", "/api/topics/jobs-raw/channels/c", {})[0] == 403
    assert http(broker, "POST", "/channel/create?topic=jobs-raw&channel=c")[0] == 403
    remote.channel("jobs-raw", "c", create=True, max_attempts=None)
    with pytest.raises(jjq.Forbidden):
        remote.channel("jobs-raw", "c", max_attempts=1)


def test_errors_do_not_name_hidden_topics(broker, local, remote):
    hidden = local.create_topic("payroll")
    local.create_topic("jobs-seen")
    local.create_subscriber("payroll", "s")
    local.channel("payroll", "audit", create=True)
    act = remote.backend.connection.act
    calls = [
        lambda: remote.topic("jobs-payrol"),
        lambda: remote.subscriber("s"),
        lambda: remote.delete_subscriber("s"),
        lambda: remote.create_subscriber("jobs-seen", "s"),
        lambda: act("follow", handle=100, topic_id=hidden.id, places=[]),
        lambda: act("receive", handle=101, channel=[hidden.id, "x", 1, 1, "host", 1]),
    ]
    for call in calls:
        with pytest.raises(jjq.JjqError) as caught:
            call()
        assert not any(name in f"{caught.value} {caught.value.details}" for name in ("payroll", "audit"))
    for status, body in (
        http(broker, "GET", "/api/subscribers/s"),
        http(broker, "POST", "/api/subscribers", {"topic": "jobs-seen", "name": "s"}),
        http(broker, "GET", "/api/topics/jobs-payrol"),
    ):
        assert status in (403, 404, 409)
        assert "payroll" not in body


def test_an_http_commit_cannot_undo_a_seek(broker, local):
    local.create_topic("jobs-http").push_many([b"a", b"b", b"c"])
    operator, path = local.create_subscriber("jobs-http", "web"), "/api/subscribers/web"

    def poll(query=""):
        page = json.loads(http(broker, "GET", f"{path}/poll?max=2{query}")[1])
        return [each["offset"] for each in page["records"]], page["next"]

    for _ in range(2):
        _, stale = poll()
        operator.seek(0)
        assert http(broker, "POST", f"{path}/commit", {"next": stale})[0] == 409
        assert operator.positions() == {0: 0}
    offsets, fresh = poll(f"&after={stale}")
    assert offsets == [0, 1]
    assert http(broker, "POST", f"{path}/commit", {"next": fresh})[0] == 200
    assert operator.positions() == {0: 2}


@pytest.mark.slow
def test_a_correction_needs_the_rights_of_its_reads_and_writes(local, remote):
    for name, key in [("jobs-keyed", "n"), ("ledger-keyed", "n"), ("jobs-plain", None), ("ledger-plain", None)]:
        topic = local.create_topic(name, schema=NARROW, key=key)
        topic.push({"n": 1})
        for call, argument in [
            (remote.delete_rows, "n = 1"),
            (remote.overwrite_topic, []),
            (remote.restore_topic, {0: 0}),
        ]:
            with pytest.raises(jjq.Forbidden):
                call(name, argument)
        assert topic.describe()["records"] == 1


@pytest.mark.slow
def test_vacuum_names_no_hidden_reader_or_copy(tmp_path):
    token = create_token_secret(tmp_path / "store", "owner", admin="jobs*")
    with serving(tmp_path / "store") as broker, jjq.open(broker.store, maintenance=False) as local:
        broker.token = token
        with backdated():  # so that the vacuum does not wait for the jobs
            topic = local.create_topic("jobs", schema=NARROW, key="n")
            topic.push_many([{"n": 1}, {"n": 1}])
            commit_query(local, "payroll-job", [offsets_in(topic, 1)], ["payroll"])
            commit_query(local, "copy", [offsets_in(topic, 1)], ["jobs-copy"])
        record_export(local, "payroll", "/payroll-lake")
        with local.channel("jobs", "work", create=True, dead_letter="payroll-dead") as channel:
            for delivery in channel.receive(2, timeout=30):
                delivery.reject()
        users = ["channel 'work'", "query 'copy'", "query (hidden)"]

        with jjq.connect(broker.flight, token=token) as remote:
            with pytest.raises(jjq.TopicInUse) as refusal:
                remote.vacuum("jobs", 0)
            status, error_text = http(broker, "POST", "/api/topics/jobs/vacuum", {"hours": 0})
            report = remote.vacuum("jobs", 0, force=True)
        assert (refusal.value.details["users"], status, report.stranded) == (users, 409, users)
        assert [copy["topic"] for copy in report.copies].count("(hidden)") == 3
        assert "payroll" not in f"{refusal.value} {refusal.value.details} {error_text} {report}"

        status, text = http(broker, "POST", "/api/topics/jobs/vacuum", {"hours": 0, "force": True})
        assert (status, json.loads(text)["copies"]) == (200, report.copies)
        assert json.loads(http(broker, "POST", "/api/topics/jobs/vacuum", {})[1])["hours"] == 168


def test_malformed_state_of_a_stream_is_refused(local, remote):
    topic = local.create_topic("jobs-streamed")
    local.create_subscriber(topic.name, "stream").close()
    position = {"id": topic.id, "version": None, "offsets": [[0, -1, 0]]}
    for stream in (7, "{", "{}", json.dumps({"kind": "feed", "partitions": None, "position": position})):
        with pytest.raises(jjq.InvalidArgument):
            remote.backend.connection.act(
                "set_following", topic_id=topic.id, subscriber="stream", follows=True, stream=stream
            )
