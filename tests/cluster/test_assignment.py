"""Rendezvous hashing, and lists of broker addresses."""

from collections import Counter

import pytest

import jjq
from jjq.client.address import Address
from jjq.client.brokers import KnownBrokers
from jjq.storage.cluster import owner_of


@pytest.mark.parametrize("count", [2, 3, 10])
@pytest.mark.slow
def test_a_change_of_brokers_moves_only_that_brokers_share(count):
    brokers, segments = [f"jjq://b{i}:4750" for i in range(count)], [f"{i:032x}" for i in range(5000)]
    owners = {each: owner_of(each, brokers) for each in segments}
    assert Counter(owners.values()) == pytest.approx(dict.fromkeys(brokers, 5000 / count), rel=0.15)
    moved = [each for each in segments if owner_of(each, reversed(brokers[1:])) != owners[each]]
    assert moved == [each for each in segments if owners[each] == brokers[0]]


def test_a_url_lists_brokers():
    expected = [Address("a", 1, True), Address("b", 4750, True), Address("[::1]", 3, True)]
    assert Address.parse_list("jjq+tls://a:1, b,jjq+tls://[::1]:3,a:1/") == expected
    assert str(KnownBrokers(expected, {})) == "jjq+tls://a:1,b:4750,[::1]:3"


@pytest.mark.parametrize("url", ["a,b", "jjq://a,", "jjq://a,,b", "jjq://a,b:70000", "jjq+tls://a,jjq://b"])
def test_a_malformed_list_is_rejected(url):
    with pytest.raises(jjq.InvalidArgument):
        Address.parse_list(url)


def test_discovery_keeps_tls_and_ignores_another_machines_loopback():
    seed = Address("a", 1, True)
    brokers = KnownBrokers([seed], {})
    brokers.update_cluster(seed, {"cluster": ["jjq://b:2", "jjq://127.0.0.1:3", "nonsense"]})
    assert list(brokers._announced_addresses.values()) == [Address("b", 2, True)]
