"""A token gets no records through a name that has moved, or that a pipe and a channel have in common."""

import contextlib
from types import SimpleNamespace

import httpx
import pyarrow as pa
import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings, tokens_in
from tests.readers.model import moment


@pytest.fixture
def served(tmp_path):
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(jjq.open(tmp_path, maintenance=False))
        tokens = TokenFile(tokens_in(tmp_path))
        public = tokens.create("public", admin=("public.*", "orders.billing"))[0]
        both = tokens.create("both", admin=("public.*", "hr.*"))[0]
        reader = tokens.create("reader", read=("public.*",))[0]
        broker = Broker(ServerSettings(store=tmp_path, flight_port=0, http_port=0))
        stack.callback(broker.stop)
        urls = broker.start()
        yield SimpleNamespace(
            store=store,
            public=stack.enter_context(jjq.connect(urls.flight, token=public)),
            both=stack.enter_context(jjq.connect(urls.flight, token=both)),
            reader=stack.enter_context(jjq.connect(urls.flight, token=reader)),
            reader_token=reader,
            http=stack.enter_context(
                httpx.Client(base_url=urls.http, headers={"Authorization": f"Bearer {public}"}, timeout=60)
            ),
        )


@pytest.mark.slow
def test_a_replaced_topic_needs_the_rights_of_its_former_name(served):
    store, old = served.store, served.store.create_topic("hr.people")
    old.push(b"salary")
    slices = old.plan(0, 0, 1)
    store.swap_topic(store.draft_topic("hr.people"))
    assert served.http.get("/api/stats").json()["hidden"] == []
    store.rename_topic("hr.people", "public.first")
    served.public.rename_topic("public.first", "public.people")
    for call in (
        lambda: served.public.topic_by_id(old.id),
        lambda: list(served.public.read_slices(slices)),
        lambda: served.public.revert_topic("public.people"),
    ):
        with pytest.raises(jjq.Forbidden):
            call()
    assert served.http.post("/api/topics/public.people/revert").status_code == 403
    assert next(served.both.read_slices(slices))["value"].to_pylist() == [b"salary"]
    served.both.revert_topic("public.people")
    assert [served.public.revert_topic("public.people").describe()["records"] for _ in range(2)] == [0, 1]


@pytest.mark.slow
def test_feed_across_a_correction_needs_the_rights_of_the_former_name(served):
    store = served.store
    store.create_topic("hr.t", schema={"pay": int}).push_many([{"pay": 99}, {"pay": 1}])
    store.delete_rows("hr.t", "pay = 99")
    point = jjq.ReadPoint.of(store.rename_topic("hr.t", "public.t"))
    store.delete_rows("public.t", "pay = 1")
    for start in ({"starting_version": 0}, {"starting_version": 2, "on_data_loss": "skip"}):
        with pytest.raises(jjq.Forbidden):
            served.reader.topic("public.t").change_feed(**start)
    assert served.both.topic("public.t").change_feed(starting_version=2).read_all()["pay"].to_pylist() == [99, 1]
    assert served.reader.topic("public.t").change_feed(point).read_all()["pay"].to_pylist() == [1]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["cursor", "version"])
def test_http_feed_needs_the_rights_of_a_replaced_topics_former_name(served, form):
    def read_feed(**query):
        headers = {"accept": "application/vnd.apache.arrow.stream"}
        return served.http.get("/api/topics/public.t/records", params={"change_feed": "true", **query}, headers=headers)

    store = served.store
    old = store.create_topic("hr.t", schema={"n": int})
    old.push_many([{"n": 1}, {"n": 2}])
    store.delete_rows("hr.t", "n = 1")
    store.rename_topic("hr.t", "public.t")
    start = {"start": f"{old.id[:12]}=0:2@0"} if form == "cursor" else {"starting_version": 0}
    assert read_feed(**start).status_code == 403
    assert read_feed(**start, on_data_loss="skip").status_code == 403

    cursor = read_feed().headers["jjq-next"]
    store.delete_rows("public.t", "n = 2")
    changes = pa.ipc.open_stream(read_feed(start=cursor).content).read_all()
    assert changes.to_pylist() == [{"n": 2, "_change_type": "delete"}]


def test_a_read_by_id_needs_the_rights_of_the_current_name(served, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 600)
    topic = served.public.create_topic("public.t")
    topic.push(b"public")
    served.store.rename_topic("public.t", "hr.t").push(b"private")
    with pytest.raises(jjq.Forbidden):
        list(topic.records(topic.plan(0, 1, 2)))


@pytest.mark.slow
def test_the_audit_line_of_a_rename_has_both_names(served, caplog):
    served.store.create_topic("public.a")
    with caplog.at_level("INFO", "jjq.audit"):
        served.public.rename_topic("public.a", "public.b")
        for name, status in [("hr.c", 403), ("public.c", 200)]:
            assert served.http.post("/api/topics/public.b/rename", json={"name": name}).status_code == status
    lines = [record.fields for record in caplog.records if record.message == "topic.rename"]
    assert [(line["topic"], line["new_name"]) for line in lines] == [("public.a", "public.b"), ("public.b", "public.c")]


def test_a_pipe_and_a_channel_do_not_share_default_dead_letters(served):
    store = served.store
    store.create_topic("public.raw")
    store.channel("orders", "billing", create=True)
    with pytest.raises(jjq.Forbidden):
        served.public.create_pipe("public.raw", "orders.billing")
    store.delete_channel("orders", "billing")
    assert served.public.create_pipe("public.raw", "orders.billing").dead_letter == "orders.billing.dead"
    assert store.channel("orders", "billing", create=True).dead_letter == "orders.billing.dead-2"


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.slow
def test_a_pipe_gives_no_right_to_the_dead_letters_of_a_deleted_channel(served, exists):
    store = served.store
    store.create_topic("public.raw")
    letters = served.public.create_pipe("public.raw", "orders.billing").dead_letter
    if exists:
        store.create_topic(letters)
    store.create_topic("orders").push(b"private")
    with store.channel("orders", "c", create=True, max_attempts=1, dead_letter=letters) as channel:
        channel.receive(timeout=30)[0].requeue(delay=0)
        channel.receive(timeout=0)
    store.delete_channel("orders", "c")
    assert store.topic(letters).describe()["records"] == 1
    with pytest.raises(jjq.Forbidden):
        served.public.topic(letters).read().read_all()


@pytest.mark.slow
def test_versions_from_under_a_former_name_hide_their_writers_and_rows(served):
    def load(name, writer):
        served.store.topic(name).push_table(pa.table({"id": [1, 2]}), writer_id=writer, batch_id=1)

    def shown(client):
        return [(v.writer, v.readable) for v in client.topic("public.t").versions() if v.operation == "append"]

    served.store.create_topic("hr.t", schema={"id": int})
    load("hr.t", "first")
    before = moment().isoformat()
    served.store.delete_rows("hr.t", "id = 1")
    load("hr.t", "second")
    served.store.rename_topic("hr.t", "public.t")
    load("public.t", "third")
    assert shown(served.store) == [("third", True), ("second", True), ("first", True)]
    assert shown(served.public) == [("third", True), (None, True), (None, False)]
    assert shown(served.both) == [("third", True), (None, True), ("first", True)]
    listed = served.http.get("/api/topics/public.t/versions").json()["versions"]
    assert {version["writer"] for version in listed} == {None, "third"}
    cursor = f"{listed[-1]['topic_id'][:12]}=0:2@0"
    for query in ({"version": 1}, {"end": before}, {"start": f"earliest~{cursor}"}):
        response = served.http.get("/api/topics/public.t/table", params=query | {"all_records": True})
        assert response.status_code == 403, query


def test_arrow_read_of_an_earlier_table_needs_the_rights_to_its_former_name(served):
    def read(end):
        query, accept = {"latest_by_key": True, "end": end}, {"Accept": "application/vnd.apache.arrow.stream"}
        response = served.http.get("/api/topics/public.t/records", params=query, headers=accept)
        return (
            pa.ipc.open_stream(response.content).read_all().to_pylist() if response.is_success else response.status_code
        )

    def replace(name, row):
        served.store.swap_topic(served.store.draft_topic(name, schema={"id": int}, key="id")).push(row)

    served.store.create_topic("hr.t", schema={"id": int, "pay": int}, key="id").push({"id": 1, "pay": 99})
    private = moment().isoformat()
    replace("hr.t", {"id": 2})
    served.store.rename_topic("hr.t", "public.t")
    public = moment().isoformat()
    replace("public.t", {"id": 3})
    assert [read(end) for end in (private, public, "latest")] == [403, [{"id": 2}], [{"id": 3}]]


@pytest.mark.slow
def test_only_a_token_that_may_write_records_a_version(served, caplog):
    served.store.create_topic("public.t").push_many([b"a", b"b"])
    reader = {"Authorization": f"Bearer {served.reader_token}"}
    for options in ({"headers": reader}, {"params": {"record": False}}):
        listed = served.http.get("/api/topics/public.t/versions", **options).json()
        assert (len(listed["versions"]), listed["newer_records"]) == (1, 2)
    assert len(served.reader.topic("public.t").versions()) == 1
    assert [record.args for record in caplog.records if record.name == "jjq.topic"] == [("public.t", "2 records")]
    listed = served.http.get("/api/topics/public.t/versions").json()
    assert (len(listed["versions"]), listed["newer_records"]) == (2, 0)


@pytest.mark.slow
def test_reader_of_a_feed_s_commits_closes_the_version_of_the_pushes(served):
    topic = served.store.create_topic("public.t")
    for expected in ([1], [1, 2]):
        topic.push(b"a")
        feed = served.reader.topic("public.t").change_feed(metadata=["_commit_version"]).read_all()
        assert feed["_commit_version"].to_pylist() == expected
