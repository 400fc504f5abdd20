"""Every writer changes what it names and nothing else, or fails and changes nothing, in every kind of topic.

The ID of a case is WRITER-KIND-EVENT. The event is what another process does during the write.
"""

import contextlib
import functools

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support.readers import close_stores, location_option
from tests.support.stores import assert_intact
from tests.support.tables import eager_snapshots  # noqa: F401
from tests.writers.model import KINDS, Model, Row
from tests.writers.writers import ALL, KEYED, WRITERS, Write, everything, nothing

pytestmark = pytest.mark.usefixtures("eager_snapshots")


def alone(model):
    pass


def same_key(model):
    model.push(Row(1, 15, "Eve"))


def other_key(model):
    model.push(Row(30, 15, "Eve"))


def matching_row(model):
    model.push(Row(30, 15, "Bob"), with_object=True)


def new_column(model):
    model.store.alter_topic("t", add_columns={"city": str})
    model.definition = model.stored_definition()


def trim(model):
    model.topic.trim({0: "latest"})
    model.remove(lambda row: row.partition == 0)


def empty(model):
    model.topic.empty()
    model.remove(everything)


EVENTS = {
    alone: ALL,
    same_key: ("plain", "keyed", "sequenced"),
    other_key: ("compacted", "base"),
    matching_row: ("producer", "piped"),
    new_column: ("plain",),
    trim: ("raw",),
    empty: ("plain", "keyed"),
}
CASES = [
    (name, kind, event)
    for name, writer in WRITERS.items()
    for event, kinds in EVENTS.items()
    for kind in KINDS
    if kind in kinds and kind in writer.kinds and (event is alone or (writer.races and kind not in writer.refusals))
]


def expected_error(writer, kind, event):
    """An append never conflicts. In a keyed topic, neither does a change to a key that the writer leaves alone.

    Without a key, a correction of some rows carries appended records over, even if they match it.
    """
    is_carried = event in (same_key, other_key, matching_row) and writer.removes is not everything
    if event is alone or writer.removes is nothing or (event is other_key if kind in KEYED else is_carried):
        return writer.refusals.get(kind)
    return "commit_conflict"


def check(store, client, location, name, kind, event):
    writer, model = WRITERS[name], Model(store, kind)
    named, started, code = list(filter(writer.removes, model.rows)), now_us(), None
    try:
        writer.call(Write(client, location, model, functools.cache(lambda: event(model))))
    except jjq.JjqError as error:
        print(repr(error))
        code = error.code
    else:
        model.remove(lambda row: row in named)
        model.add(writer.adds, started)
    finally:
        close_stores()
    assert code == expected_error(writer, kind, event)
    model.check()
    assert_intact(store)


@pytest.mark.sampled(100, fast=60, each="writer")
@pytest.mark.parametrize(("writer", "kind", "event"), CASES)
def test_writer_matches_the_model_in_a_directory(tmp_path, writer, kind, event):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        check(store, store, location_option(store), writer, kind, event)


@pytest.mark.slow
@pytest.mark.sampled(12)
@pytest.mark.parametrize(("writer", "kind", "event"), CASES)
def test_writer_matches_the_model_through_a_broker(tmp_path, writer, kind, event):
    settings = ServerSettings(store=tmp_path / "store", flight_port=0)
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(jjq.open(tmp_path / "store", maintenance=False))
        server = FlightServer(store, settings, Guard(settings))
        url = f"jjq://127.0.0.1:{server.start()}"
        stack.callback(server.stop, 30)
        check(store, stack.enter_context(jjq.connect(url)), {"broker": url}, writer, kind, event)


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize(("writer", "kind", "event"), CASES)
def test_writer_matches_the_model_in_a_shared_store(shared, writer, kind, event):
    with jjq.open(shared.url, maintenance=False) as store:
        check(store, store, location_option(store), writer, kind, event)
