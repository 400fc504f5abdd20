"""The `--broker` option: its position, commands that need a directory, and errors when the broker is unreachable."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import jjq
from jjq.cli import main
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.brokers import serving
from tests.support.certificates import create_certificates
from tests.support.cli import Cli, environment
from tests.support.forks import Forks
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

PLACES = ("broker",)


def test_broker_is_set_before_or_after_the_command_or_in_the_environment(cli: Cli) -> None:
    cli.run("topic", "create", "t")
    url = cli.environment.pop("JJQ_BROKER")
    for arguments in (("--broker", url, "topic", "list"), ("topic", "list", "--broker", url)):
        assert [each["name"] for each in cli.json(*arguments)] == ["t"]
    assert "no store" in cli.error("topic", "list")


@pytest.mark.core
def test_a_command_without_a_timeout_reads_through_a_broker(cli: Cli) -> None:
    with cli.open() as store:
        store.create_topic("t").push(b"first")
        store.create_subscriber("t", "s")
    assert cli.text("pop", "s", "--timeout", "none") == "first\n"


@pytest.mark.exhaustive
def test_options_override_the_environment_and_conflicts_fail(cli: Cli) -> None:
    cli.run("topic", "create", "in-broker")
    other = cli.directory / "other"
    cli.run("topic", "create", "in-directory", "--store", other)
    assert [each["name"] for each in cli.json("topic", "list", "--store", other)] == ["in-directory"]
    assert "--store and --broker" in cli.error("topic", "list", "--store", other, "--broker", cli.where, code=2)
    for option in ("--store", "--broker"):
        assert f"'{option}'" in cli.error("topic", "list", option, "", code=2)
    cli.environment["JJQ_STORE"] = str(other)
    assert "JJQ_STORE and JJQ_BROKER" in cli.error("topic", "list", code=2)
    assert [each["name"] for each in cli.json("topic", "list", "--broker", cli.where)] == ["in-broker"]


@pytest.mark.parametrize(
    "arguments", [("repair",), ("check", "--seconds", "0.1"), ("bench", "--seconds", "0.1")], ids=lambda each: each[0]
)
def test_local_commands_reject_a_broker(cli: Cli, arguments: tuple[str, ...]) -> None:
    assert "--store DIR" in cli.error(*arguments, code=2)


@pytest.mark.parametrize("arguments", [("serve",), ("token", "list")], ids=lambda each: each[0])
def test_broker_administration_rejects_the_broker_option(cli: Cli, arguments: tuple[str, ...]) -> None:
    assert "--store DIR" in cli.error(*arguments, "--broker", cli.where, code=2)


def test_a_store_is_verified_and_maintained_through_its_broker(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--segment-rows", "10")
    for start in range(0, 40, 10):
        cli.run("push", "t", stdin="".join(f"{i}\n" for i in range(start, start + 10)))
    while (done := cli.json("maintain"))["busy"]:  # the broker also runs maintenance
        pass
    assert done["errors"] == []
    report = cli.json("verify")
    assert (report["ok"], report["records"], report["problems"]) == (True, 40, [])
    path = next(cli.store.glob("topics/*/0/*.arrow"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    done = cli.run("verify", "--json", code=3)
    assert json.loads(done.stdout)["ok"] is False
    assert str(cli.store) not in done.stdout


def test_segment_listing_hides_the_store_path(cli: Cli) -> None:
    cli.run("topic", "create", "t")
    cli.run("push", "t", stdin="x")
    (found,) = cli.json("segment", "list", "t")
    assert cli.json("segment", "show", found["id"]) == found
    assert found["path"].startswith("topics/")
    assert (cli.store / found["path"]).exists()


@pytest.mark.exhaustive
def test_unreachable_broker_is_named_in_the_error(cli: Cli) -> None:
    with socket.socket() as held:  # reserves a port without listening on it
        held.bind(("127.0.0.1", 0))
        url = f"jjq://127.0.0.1:{held.getsockname()[1]}"
        assert url in cli.error("topic", "list", "--broker", url)
    assert "jjq://host:port" in cli.error("topic", "list", "--broker", "http://127.0.0.1", code=2)


def test_the_token_and_certificates_come_from_the_environment(tmp_path: Path, forks: Forks) -> None:
    store, certificates = tmp_path / "store", create_certificates(tmp_path / "certificates")
    jjq.open(store, maintenance=False).close()
    token, _ = TokenFile(tokens_in(store)).create("reader", read=("t",))
    options = (
        "--tls-cert", certificates.server, "--tls-key", certificates.server_key,
        "--tls-client-ca", certificates.authority, "--no-http",
    )  # fmt: skip
    with jjq.open(store) as opened:
        opened.create_topic("t").push(b"x")
    with serving(store, *options) as broker:
        cli = Cli(tmp_path, store, forks, environment() | {"JJQ_BROKER": broker.flight}, broker.flight)
        cli.environment |= {
            "JJQ_TLS_CA": str(certificates.authority), "JJQ_CLIENT_CERT": str(certificates.client),
            "JJQ_CLIENT_KEY": str(certificates.client_key),
        }  # fmt: skip
        assert "token" in cli.error("topic", "list")
        cli.environment["JJQ_TOKEN"] = token
        assert [each["name"] for each in cli.json("topic", "list")] == ["t"]
        assert cli.text("tail", "t") == "x\n"
        assert "write" in cli.error("push", "t", stdin="y\n")
        assert "admin" in cli.error("topic", "delete", "t", "--yes")


def test_waiting_commands_survive_a_broker_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push(b"x")
        store.create_subscriber("t", "s")
        store.channel("t", "c", create=True).close()
    monkeypatch.setattr("jjq.cli.invocation._RETRY_S", 0.0)  # applies to commands that do not wait
    commands = (
        ("pop", "s", "--timeout", "none"), ("peek", "s", "--timeout", "60"), ("subscribe", "news", "-n", "1"),
        ("channel", "receive", "t", "c", "--timeout", "none"),
    )  # fmt: skip
    with socket.create_server(("127.0.0.1", port := free_port())) as gone:
        monkeypatch.setenv("JJQ_BROKER", f"jjq://127.0.0.1:{port}")
        with ThreadPoolExecutor(len(commands)) as pool:
            running = [pool.submit(main, command) for command in commands]
            gone.accept()[0].close()  # a client has tried to connect
            gone.close()
            with (
                serving(tmp_path / "store", "--flight-port", str(port), "--no-http") as broker,
                jjq.connect(broker.flight) as store,
            ):
                while not store.publish("news", b"x") and not running[2].done():
                    pass
                while not running[0].done():  # pop may have consumed the record that peek is waiting for
                    store.topic("t").push(b"x")
                store.topic("t").push(b"x")
                assert [each.result() for each in running] == [0] * len(commands), capsys.readouterr().err
    told = capsys.readouterr()
    assert told.out.count("x\n") == len(commands)
    assert told.err.count(f"jjq://127.0.0.1:{port} cannot be reached") == len(commands)
    assert told.err.count("jjq: reconnected") == len(commands)
