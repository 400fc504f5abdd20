"""Brokers divide the pipes."""

from dataclasses import asdict

from jjq.reports import BrokerInfo
from jjq.storage.cluster import Cluster


class Members(dict):
    def members(self, scope):
        return self


def test_each_pipe_has_one_broker_that_can_run_it():
    def body(name, port, started_at, **more):
        urls = {"kafka": f"kafka://127.0.0.1:{port}"}
        return (
            asdict(BrokerInfo.serving(urls, id=name, version="", started_at=started_at, clients=0, cache_bytes=0))
            | more
        )

    members = Members(
        a=body("a", 1, 1, pipes=True),
        b=body("b", 2, 2, pipes=True),
        killed=body("killed", 2, 1, pipes=True),
        without_pipes=body("without_pipes", 3, 1, pipes=False),
    )
    shares = []
    for name in ("a", "b"):
        cluster = Cluster(members, None, 3)
        cluster.own_id = name
        cluster._refresh()
        shares.append([n for n in range(100) if cluster.pipe_share().includes(f"topic {n}")])
    assert sorted(shares[0] + shares[1]) == list(range(100))
    assert min(map(len, shares)) > 30
