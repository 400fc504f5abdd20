"""An operator's session in the console, over TLS and with a token, on a directory and on a shared store."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.operations.shared_tokens import SharedTokens
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings, tokens_in
from tests.support.browser import Browser
from tests.support.certificates import Certificates
from tests.support.console import Console
from tests.support.console_fixtures import NEW_YEAR_US, browser, chromium, fill, orders
from tests.support.job_commits import commit_query, offsets_in
from tests.support.ports import free_port
from tests.support.stores import assert_intact

__all__ = ["browser", "chromium"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(params=["directory", "shared"])
def store_and_token(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[jjq.Store, str, str]]:
    """A filled store, its location, and the secret of an admin's token."""
    is_shared = request.param == "shared"
    location = request.getfixturevalue("shared").url if is_shared else str(tmp_path / "store")
    with jjq.open(location, maintenance=False) as store:
        tokens = SharedTokens(store) if is_shared else TokenFile(tokens_in(Path(location)))
        yield fill(store), location, tokens.create("operator", admin=("*",))[0]
        assert_intact(store)


@pytest.mark.exhaustive
def test_operator_works_over_tls(
    store_and_token: tuple[jjq.Store, str, str], certificates: Certificates, browser: Browser
) -> None:
    store, location, secret = store_and_token
    store.reset_group("g", 5, topic="orders", create=True)
    commit_query(store, "enrich", [offsets_in(store.topic("orders"), 60, 58)], ["enriched"])
    tls = {"tls_cert": certificates.server, "tls_key": certificates.server_key}
    broker = Broker(ServerSettings(store=location, http_port=0, flight_port=free_port(), **tls))
    browser.devtools("Security.setIgnoreCertificateErrors", ignore=True)  # Chromium does not know the tests' authority
    console = Console(browser, broker.start().http)
    try:
        console.open()
        console.type("token", secret, "Enter")
        console.expect_column("Lag", ["2"], "#jobs")
        console.see("#flow li", "enrichlag 2")
        console.see("#brokers td", console.url)
        (cookie,) = browser.devtools("Network.getCookies")["cookies"]
        assert cookie["secure"]

        console.open("topic/orders")
        console.type("live", "Space")
        console.see("#records-note", "Following")
        store.topic("orders").push("order 120", timestamp=NEW_YEAR_US + 120 * 10**6, partition=0)
        console.expect_column("Value", orders(120, 69, -1))
        console.press("Schema")
        console.see("#snippet", "jjq+tls://")

        console.press("Consumers")
        for opener, verb in {"Seek subscriber billing": "Seek", "Reset group g": "Reset"}.items():
            console.press(opener)
            console.type("start", "2026-01-01 00:01", "Enter")
            console.expect_column("New position", ["30", "30"])
            console.confirm(verb)
        assert store.subscriber("billing").positions() == {0: 30, 1: 30}
        assert [partition.position for partition in store.group("g").partitions] == [30, 30]

        console.open("topic/orders.workers.dead")
        console.press("Requeue the dead letter at offset 0")
        console.expect("#records .dead-letter", ["Requeued"])

        console.press("Log out")
        console.see("#login", "Token")
        assert browser.devtools("Network.getCookies")["cookies"] == []
    finally:
        browser.open("about:blank")
        browser.devtools("Security.setIgnoreCertificateErrors", ignore=False)
        broker.stop()


def test_broker_with_an_idle_tls_connection_stops_without_an_error(
    certificates: Certificates, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A browser keeps such a connection after the console has been open."""
    tls = {"tls_cert": certificates.server, "tls_key": certificates.server_key}
    broker = Broker(ServerSettings(store=tmp_path / "store", http_port=0, flight=False, **tls))
    with httpx.Client(verify=ssl.create_default_context(cafile=certificates.authority)) as client:
        try:
            assert client.get(f"{broker.start().http}/").status_code == 200
        finally:
            broker.stop()
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []
