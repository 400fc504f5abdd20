"""Each outage of a shared store fires its own alert in a real Prometheus."""

import contextlib

import pytest

from tests.support.brokers import serving
from tests.support.prometheus import Prometheus, eventually
from tests.support.proxy import proxy
from tests.support.service_fixtures import required
from tests.support.services import DUMMY_CREDENTIALS
from tests.support.shared import Shared

pytestmark = pytest.mark.exhaustive

OUTAGES = {"JjqBrokerDown", "JjqBrokerUnhealthy", "JjqBucketUnhealthy"}


@contextlib.contextmanager
def hanging(link):
    link.hang()
    try:
        yield
    finally:
        link.flow()


def test_each_outage_fires_its_alert_until_it_ends(shared_database, minio, bucket, tmp_path):
    with (
        proxy(shared_database.port) as to_database,
        proxy(minio.port) as to_bucket,
        Shared(shared_database, bucket.through(to_bucket.port)) as shared,
        serving(tmp_path / "broker", "--store", shared.url_with(to_database.port), **DUMMY_CREDENTIALS) as broker,
        required(Prometheus, broker.http.removeprefix("http://"), "", "4s") as prometheus,
    ):

        def firing():
            return {rule["name"] for rule in prometheus.rules("faster.yaml") if rule.get("alerts")} & OUTAGES

        eventually(lambda: len(prometheus.query("jjq_healthy == 1")), 1)
        for link, alert in ((to_database, "JjqBrokerUnhealthy"), (to_bucket, "JjqBucketUnhealthy")):
            for outage in (link.outage(), hanging(link)):
                with outage:
                    eventually(firing, {alert})
                eventually(firing, set())
        broker.process.kill()
        eventually(firing, {"JjqBrokerDown"})
