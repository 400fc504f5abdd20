"""Error advice names commands and flags, not Python calls."""

import re

import pyarrow as pa
import pytest

from tests.support.cli import Cli

pytestmark = pytest.mark.sampled(12, fast=1)

PYTHON = re.compile(r"\w+_\w+=|alter_topic|exist_ok|store\.\w+|jjq\.open|batch_id|True|None")


@pytest.fixture
def flights(cli: Cli) -> Cli:
    with cli.open() as store:
        store.create_topic("flights", schema=pa.schema([("n", pa.int32())]), max_batch_bytes=1024)
        store.create_topic("plain")
        store.create_subscriber("plain", "billing")
        store.channel("plain", "work", create=True)
    return cli


@pytest.mark.parametrize(
    ("arguments", "stdin", "code", "said"),
    [
        (("topic", "create", "plain"), "", 1, "--exist-ok"),
        (("subscriber", "create", "plain", "billing"), "", 1, "--exist-ok"),
        (("pop", "none"), "", 1, "billing"),
        (("list",), "", 2, "did you mean topic list, pipe list, subscriber list, channel list, group list, segment list, writer list or token list?"),
        (("create",), "", 2, "did you mean topic create, pipe create, subscriber create, channel create or token create?"),
        (("channel", "create", "plain", "work"), "", 1, "--exist-ok"),
        (("topic", "create", "plain", "--exist-ok", "--partitions", "2"), "", 2, "--partitions"),
        (("topic", "create", "plain", "--exist-ok", "--sync", "none"), "", 2, "`jjq topic alter"),
        (("topic", "create", "plain", "--exist-ok", "--column", "n:int32"), "", 1, "--add-column"),
        (("tial", "plain"), "", 2, "did you mean tail?"),
        (("topic", "lits"), "", 2, "did you mean list?"),
        (("push", "plain", "--fromat", "json"), "", 2, "did you mean --format?\nsee `jjq push --help`"),
        (("tail", "plain", "--colunms=n"), "", 2, "did you mean --columns?"),
        (("topic", "create", "new", "--sync", "alwys"), "", 2, "did you mean always?"),
        (("tail", "plain", "--nothing-like-it"), "", 2, "--nothing-like-it\n"),
        (("tail", "plain", "--start", "0=5,0=6"), "", 2, "names partition 0 twice"),
        (("channel", "show", "flights", "none"), "", 1, "`jjq channel create"),
        (("push", "flights", "--format", "json"), '{"m": 1}', 1, "--add-column m:TYPE`"),
        (("push", "flights", "--format", "json"), '{"n": 1}\n' * 999, 1, "`jjq topic alter"),
        (("push", "plain", "--writer", "w", "--batch", "-1"), "a", 2, "--batch"),
        (("push", "plain", "--writer", "w", "--batch", str(1 << 64)), "a", 2, "--batch"),
        (("--store", "nowhere", "verify"), "", 1, "`jjq topic create"),
        (("tail", "plain", "--start", "-10", "minutes"), "", 2, "'-10 minutes'"),
        (("subscriber", "seek", "billing", "-1", "hour"), "", 2, "'-1 hour'"),
        (("subscriber", "create", "plain", "--start", "-10", "minutes"), "", 2, "'-10 minutes'"),
    ],
)  # fmt: skip
def test_advice_uses_command_line_terms(
    flights: Cli, arguments: tuple[str, ...], stdin: str, code: int, said: str
) -> None:
    message = flights.error(*arguments, stdin=stdin, code=code)
    assert said in message
    assert not PYTHON.search(message)
    with flights.open() as store:
        assert store.topic("flights").describe()["records"] == 0
        assert [each.name for each in store.subscribers()] == ["billing"]


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("push STORE plain", 2, "--store STORE"),
        ("push plain STORE", 1, "--store STORE"),
        ("push STORE plain in.csv", 2, "--store STORE"),
        ("tail STORE", 2, "--store STORE"),
        ("tail STORE plain", 2, "--store STORE"),
        ("topic list STORE", 2, "--store STORE"),
        ("push jjq://localhost:4750 plain", 2, "--broker jjq://localhost:4750"),
        ("push plain jjq+tls://localhost:4750", 1, "--broker jjq+tls://localhost:4750"),
        ("tail jjq://localhost:4750 plain", 2, "--broker jjq://localhost:4750"),
    ],
)
@pytest.mark.on_disk
def test_misplaced_store_or_broker_argument_is_recognised(flights: Cli, line: str, code: int, said: str) -> None:
    message = flights.error(*line.replace("STORE", str(flights.store)).split(), code=code)
    assert said.replace("STORE", str(flights.store)) in message


@pytest.mark.slow
def test_topic_may_have_the_same_name_as_the_store(cli: Cli) -> None:
    cli.run("topic", "create", "store")
    cli.run("push", "store", stdin="value\n")
    assert cli.text("tail", "store") == "value\n"
    assert "--store" not in cli.error("push", "store", "--partition", "9", stdin="a\n", code=2)


@pytest.mark.slow
def test_a_missing_subscriber_suggests_the_create_command(cli: Cli) -> None:
    cli.run("topic", "create", "plain")
    assert "`jjq subscriber create TOPIC billing`" in cli.error("pop", "billing")
    assert "`jjq subscriber create" in cli.error("pop", "plain")
