"""What each token may do on the Flight server."""

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq.server.auth.tokens import TokenFile
from tests.support.flight import RunningServer, numbered

# The permission that each operation needs on topic `mine`. `operation` is rebuilt for each token, so all start from the
# same store.
Operation = Callable[[jjq.Store], object]
OPERATIONS: dict[str, tuple[str, Operation]] = {
    "read": ("read", lambda store: store.topic("mine").read().read_all()),
    "describe": ("any", lambda store: store.topic("mine").describe()),
    "segments": ("read", lambda store: store.topic("mine").segments()),
    "subscribe": ("read", lambda store: store.create_subscriber("mine").pop()),
    "poll": ("read", lambda store: store.subscriber("theirs").poll()),
    "channel": ("read", lambda store: store.channel("mine", "c", create=True).receive()),
    "follow": ("read", lambda store: next(store.follow(store.topic("mine"), {0: (0, 0)}))),
    "pubsub": ("read", lambda store: store.pubsub().subscribe("mine")),
    "push": ("write", lambda store: store.topic("mine").push(b"v")),
    "push_many": ("write", lambda store: store.topic("mine").push_many([b"v"])),
    "publish": ("write", lambda store: store.publish("mine", b"v")),
    "exactly once": (
        "write",
        lambda store: store.topic("mine").push_table(pa.table({"value": [b"v"]}), writer_id="w", batch_id=1),
    ),
    "create": ("admin", lambda store: store.create_topic("mine2", partitions=2)),
    "alter": ("admin", lambda store: store.alter_topic("mine", partitions=2)),
    "pause": ("admin", lambda store: store.topic("mine").pause()),
    "empty": ("admin", lambda store: store.topic("mine").empty()),
    "delete": ("admin", lambda store: store.delete_topic("mine")),
}
GIVES = {"none": set(), "read": {"read", "any"}, "write": {"write", "any"}, "admin": {"read", "write", "admin", "any"}}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("right", GIVES)
def test_each_kind_of_token_has_exactly_its_permissions(tmp_path: Path, right: str) -> None:
    directory = tmp_path / "store"
    with jjq.open(directory) as store:
        store.create_topic("mine").push(b"v")
        store.create_subscriber("mine", "theirs")
    tokens = TokenFile(directory / "tokens.json")
    rights = {"read": ("other",)} if right == "none" else {right: ("mine*",)}
    secret, _ = tokens.create("ours", **rights)
    allowed = {}
    for name, (_, operation) in OPERATIONS.items():
        made = RunningServer(directory)
        try:
            with jjq.connect(f"jjq://127.0.0.1:{made.port}", token=secret, retry_s=0) as store:
                try:
                    operation(store)
                except jjq.Forbidden:
                    allowed[name] = False
                else:
                    allowed[name] = True
            if name == "delete" and allowed[name]:
                made.store.create_topic("mine").push(b"v")
        finally:
            made.close()
    assert allowed == {name: needs in GIVES[right] for name, (needs, _) in OPERATIONS.items()}


def test_missing_or_wrong_token_is_refused(tmp_path: Path) -> None:
    TokenFile(tmp_path / "store" / "tokens.json").path.parent.mkdir()
    jjq.open(tmp_path / "store").close()
    secret, _ = TokenFile(tmp_path / "store" / "tokens.json").create("ours", read=("*",))
    made = RunningServer(tmp_path / "store")
    try:
        for token in (None, "", "jjq_wrong", secret[:-1]):
            with pytest.raises(jjq.Unauthorized):
                jjq.connect(f"jjq://127.0.0.1:{made.port}", token=token, retry_s=0)
            for ask in (
                lambda token=token: made.act("ping", token=token),
                lambda token=token: list(made.client.list_actions(made.options(token))),
                lambda token=token: list(made.client.list_flights(options=made.options(token))),
                lambda token=token: made.client.do_get(flight.Ticket(b"x"), made.options(token)).read_all(),
            ):
                with pytest.raises(flight.FlightUnauthenticatedError):
                    ask()
        with jjq.connect(f"jjq://127.0.0.1:{made.port}", token=secret) as store:
            assert store.topics() == []
    finally:
        made.close()


def test_session_belongs_to_the_token_that_started_it(tmp_path: Path) -> None:
    jjq.open(tmp_path / "store").close()
    tokens = TokenFile(tmp_path / "store" / "tokens.json")
    mine, _ = tokens.create("mine", read=("*",))
    other, _ = tokens.create("other", read=("*",))
    made = RunningServer(tmp_path / "store")
    try:
        body = {"args": numbered({}), "session": "a session"}
        made.act("ping", body, mine)
        with pytest.raises(flight.FlightUnauthorizedError, match="session"):
            made.act("close_session", body, other)
    finally:
        made.close()


def test_revoked_topic_cannot_be_followed_by_naming_another(tmp_path: Path) -> None:
    made = RunningServer(tmp_path / "store")
    tokens = TokenFile(tmp_path / "store" / "tokens.json")
    try:
        mine, other = made.store.create_topic("mine"), made.store.create_topic("other")
        mine.push(b"a")
        secret, _ = tokens.create("reader", read=("mine", "other"))
        body = {"session": "a session", "args": numbered({"handle": 1, "topic_id": mine.id, "places": [[0, 0, 0]]})}
        assert len(made.act("follow", body, secret)["records"]) == 1
        mine.push(b"b")
        tokens.revoke("reader")
        secret, _ = tokens.create("reader", read=("other",))
        body["args"] = numbered({"handle": 1, "topic_id": other.id, "places": [[0, 0, 0]]})
        with pytest.raises(flight.FlightUnauthorizedError, match="'mine'"):
            made.act("follow", body, secret)
    finally:
        made.close()
