"""The commands, Spark options and broker listing of a shared store."""

import json
import sys
from pathlib import Path
from typing import Any

import jjq
from tests.compat.harness import broker, run_cli, run_python
from tests.compat.probes import connector, http
from tests.compat.probes.library import plain
from tests.compat.recordings import shape
from tests.support import services


def observe(directory: Path, url: str, data: str) -> dict[str, Any]:
    """Needs its own process, as the connector's probe does."""
    with jjq.open(directory / "store", maintenance=False) as store:
        store.create_topic("log").push(b"migrated")
    migrated = run_cli(["migrate", str(directory / "store"), url, "--data", data.replace("?", "/a?"), "--json"])
    found = {"migrate": shape(json.loads(migrated.stdout))}
    with broker(url, "--nsq-port", "0") as addresses, http.client_of(addresses) as client:
        found["serve --json"] = addresses
        found["cluster status"] = shape_of_each(run_cli(["cluster", "status", "--store", url, "--json"]).stdout)
        found["GET /api/cluster"] = shape_of_each(client.get("/api/cluster").text)
        with jjq.connect(addresses["flight"]) as store:
            found["brokers"] = [shape(each) for each in plain(store.brokers())]
            found["records"] = plain(store.topic("log").read(columns=["value"]))
    other = f"{url}?schema=spark"
    connector.write(connector.source("topic=out", url=other, data=data.replace("?", "/b?")))
    return found | {"spark": connector.read(connector.source("topic=out", url=other))}


def shape_of_each(text: str) -> list[Any]:
    document = json.loads(text)
    return [shape(each) for each in (document["brokers"] if isinstance(document, dict) else document)]


def with_own_servers(directory: Path) -> dict[str, Any]:
    services.use_dummy_credentials()
    with services.Postgres() as postgres, services.Minio() as minio:
        return json.loads(run_python("-m", __name__, directory, postgres.new_database().url, minio.new_bucket().url))


if __name__ == "__main__":
    print(json.dumps(observe(Path(sys.argv[1]), *sys.argv[2:])))
