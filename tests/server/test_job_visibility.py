"""What a broker tells each token about jobs, and their metrics."""

import json

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

import jjq
from jjq.api.jobs import QuerySource
from jjq.cli import main
from tests.support.brokers import create_token_secret, serving
from tests.support.http import http_serving
from tests.support.job_commits import backdated, commit_query, offsets_in, record_export


def test_token_sees_and_records_only_the_jobs_of_its_topics(tmp_path, monkeypatch, capsys):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        own = offsets_in(store.create_topic("own.in"), 0)
        commit_query(store, "visible", [own], ["own.out"])
        commit_query(store, "a", [own], ["own.out", "secret"])
        commit_query(store, "b", [own, offsets_in(store.topic("secret"), 0)], ["own.out"])
        commit_query(store, "c", [own], ["own.out"], dead_letter="secret")
        commit_query(store, "d", [own, '{"secret":{"0":1}}'], ["own.out"])
        commit_query(store, "e", [], [])
        record_export(store, "secret", "/secret")
    token = create_token_secret(path, "team", read="own.*", write="own.out")

    with serving(path) as broker, jjq.connect(broker.ready["flight"], token=token) as remote:
        record_export(remote, "own.in", "/not-permitted")
        record_export(remote, "own.out", "/permitted")
        for target in ("own.in", None):
            with pytest.raises(jjq.Forbidden):
                remote.backend.jobs().set_failed_start(QuerySource("start", "own.in", target), "query", own)
        with httpx.Client(base_url=broker.http, headers={"authorization": f"Bearer {token}"}, trust_env=False) as http:
            stats = http.get("/api/stats")
            assert http.post("/api/jobs/visible/retire").status_code == 403
        assert "secret" not in stats.text
        for jobs in (stats.json()["jobs"], remote.stats("own.out")["jobs"], remote.backend.jobs().all(None)):
            assert [job["name"] for job in jobs] == ["visible", "/permitted"]
        for readers in (stats.json()["readers"], remote.stats("own.out")["readers"]):
            assert [reader["name"] for reader in readers] == ["visible", "/permitted"]

        monkeypatch.setenv("JJQ_TOKEN", token)
        assert main(["job", "list", "--json", "--broker", broker.ready["flight"]]) == 0
        assert [reader["name"] for reader in json.loads(capsys.readouterr().out)] == ["/permitted", "visible"]


@pytest.mark.slow
def test_token_learns_no_dead_letter_topic_and_moves_no_job_without_a_permission(tmp_path):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("own.in")
        store.create_pipe("own.in", "own.table", name="pipe", dead_letter="secret.rejects")
        topic.push(b'{"n": 1}')
        with store.channel("own.in", "billing", create=True, dead_letter="secret.failures") as channel:
            channel.reject_many(channel.receive())
        store.channel("own.in", "mail", create=True, dead_letter="own.failures").close()
        commit_query(store, "spark:q:1:own.out", [offsets_in(topic, 0)], ["own.out"], is_sink=False)
        later = offsets_in(topic, 1)
        store.backend.jobs().record_failure("q", "here", ["-"], None)
    token = create_token_secret(path, "team", read="own.*")

    with serving(path) as broker, jjq.connect(broker.ready["flight"], token=token) as remote:
        with httpx.Client(base_url=broker.http, headers={"authorization": f"Bearer {token}"}, trust_env=False) as http:
            for route in ("stats", "pipes", "pipes/pipe", "channels", "topics/own.in/channels/billing"):
                text = http.get(f"/api/{route}").text
                assert "(hidden)" in text
                assert "secret" not in text
        assert "secret" not in str(remote.stats("own.in"))
        assert [pipe.dead_letter for pipe in remote.pipes()] == ["(hidden)"]
        assert [channel.dead_letter for channel in remote.channels()] == ["(hidden)", "own.failures"]
        assert remote.channel("own.in", "billing").dead_letter == "(hidden)"
        with pytest.raises(jjq.Forbidden):
            remote.backend.jobs().record_progress("q", "here", [later])
        with pytest.raises(jjq.Forbidden):
            remote.backend.jobs().record_failure("q", "here", [later], None)
        with pytest.raises(jjq.Forbidden):
            remote.backend.jobs().clear_failure("q", None)


def samples(server, metric, label):
    families = text_string_to_metric_families(server.client.get("/metrics").text)
    found = [sample for family in families for sample in family.samples if sample.name == metric]
    return {sample.labels[label]: sample.value for sample in found}


@pytest.mark.slow
def test_metrics_have_the_jobs_that_are_not_retired_and_the_use_of_the_disk(tmp_path):
    name = 'a "name"\\\n'
    with http_serving(tmp_path / "store") as server:
        with backdated():
            orders = server.store.create_topic("orders")
            orders.push_many([b"x"] * 5)
            commit_query(server.store, "stalled", [offsets_in(orders, 2)], ["out"], name=name, dead_letters=4)
            commit_query(server.store, "kafka", ['{"t":{"0":1}}'], ["out"])
            commit_query(server.store, "spark:1", [offsets_in(orders, 0)], ["out"])
        server.json("POST", "/api/jobs/spark:1/retire", status=204)
        assert server.code("POST", "/api/jobs/missing/retire") == (404, "writer_not_found")

        assert samples(server, "jjq_job_lag_records", "name") == {name: 3}
        assert samples(server, "jjq_job_behind", "id") == {"stalled": 1, "kafka": 0}
        assert samples(server, "jjq_job_dead_total", "id") == {"stalled": 4, "kafka": 0}
        assert samples(server, "jjq_reader_behind", "id") == {"stalled": 1, "kafka": 0}
        assert samples(server, "jjq_reader_lag_records", "id") == {"stalled": 3}
        assert samples(server, "jjq_reader_problem", "code") == {"behind": 1, "unknown": 1, "dead_letters": 1}
        disk = samples(server, "jjq_disk_used_bytes", "use")
        assert disk.keys() == {"records", "snapshot", "replaced", "obsolete", "other"}
        assert disk["records"] == server.store.stats()["store"]["disk"]["records_bytes"]
        assert samples(server, "jjq_bucket_used_bytes", "use") == {}
