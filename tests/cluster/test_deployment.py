"""The settings that make a broker reachable in a cluster."""

import socket
from pathlib import Path

import pytest

import jjq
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


@pytest.mark.parametrize(("host", "expected"), [("0.0.0.0", None), ("::", None), ("::1", "::1"), ("a", "a")])
def test_a_wildcard_address_is_never_advertised(host, expected):
    assert load({"host": host}, {}).advertised_host == (expected or socket.gethostname())


@pytest.mark.parametrize("host", ["a:4750", "jjq://a", "a,b"])
def test_the_advertised_host_has_no_port_or_scheme(host):
    with pytest.raises(jjq.InvalidArgument):
        load({"advertise_host": host}, {})
