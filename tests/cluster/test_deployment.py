"""The settings that make a broker reachable in a cluster."""

import socket
from pathlib import Path

import click
import pytest

import jjq
from jjq.cli.maintenance import maintain
from jjq.server.settings import load

MANIFEST = Path(__file__).resolve().parents[2] / "conf" / "kubernetes-cluster.yaml"


def test_each_pod_advertises_its_name_in_the_headless_service():
    headless, *_, brokers = pytest.importorskip("yaml").safe_load_all(MANIFEST.read_text(encoding="utf-8"))
    (container,) = brokers["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value", "").replace("$(", "").replace(")", "") for each in container["env"]}
    settings = load({}, variables)
    assert brokers["spec"]["serviceName"] == headless["metadata"]["name"]
    assert settings.advertised_host == f"POD.{headless['metadata']['name']}.NAMESPACE.svc"
    ports = {each["name"]: each["port"] for each in headless["spec"]["ports"]}
    assert ports == {"flight": settings.flight_port, "kafka": settings.kafka_port}


def test_brokers_leave_maintenance_to_pods_with_the_same_store():
    *_, service, brokers = pytest.importorskip("yaml").safe_load_all(MANIFEST.read_text(encoding="utf-8"))
    (maintainer,), (broker,) = (each["spec"]["template"]["spec"]["containers"] for each in (service, brokers))
    options, extra, _ = maintain.make_parser(click.Context(maintain)).parse_args(maintainer["args"][1:])
    assert (options["follow"], extra, broker["args"]) == (True, [], ["serve", "--no-maintenance"])
    assert int(options["metrics_port"]) == maintainer["ports"][0]["containerPort"]
    assert (maintainer["image"], maintainer["envFrom"]) == (broker["image"], broker["envFrom"])
    assert maintainer["env"] == [variable for variable in broker["env"] if variable["name"] == "JJQ_STORE"]
    assert service["spec"]["selector"] != brokers["spec"]["selector"]


@pytest.mark.parametrize(("host", "expected"), [("0.0.0.0", None), ("::", None), ("::1", "::1"), ("a", "a")])
def test_a_wildcard_address_is_never_advertised(host, expected):
    assert load({"host": host}, {}).advertised_host == (expected or socket.gethostname())


@pytest.mark.parametrize("host", ["a:4750", "jjq://a", "a,b"])
def test_the_advertised_host_has_no_port_or_scheme(host):
    with pytest.raises(jjq.InvalidArgument):
        load({"advertise_host": host}, {})
