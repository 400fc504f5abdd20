"""Arguments of the wrong type raise a jjq error that names the expected type."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import jjq
from jjq.base.checks import check_list
from jjq.cli import main
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.messages import mentioning
from tests.support.stores import assert_intact

TABLE = pa.table({"value": [b"x"]})
NUMBERS = pa.schema([("n", pa.int64())])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push_many([b"a", b"b"])
        store.create_subscriber("t", "s")
        store.channel("t", "c", create=True)
        yield store
        assert_intact(store)


def channel(store: jjq.Store) -> jjq.Channel:
    return store.channel("t", "c")


# WRONG contains no valid argument for these calls, and no list of valid arguments.
LISTS: dict[str, Callable[[jjq.Store, Any], Any]] = {
    "ack": lambda store, wrong: channel(store).ack_many(wrong),
    "requeue": lambda store, wrong: channel(store).requeue_many(wrong),
    "touch": lambda store, wrong: channel(store).touch_many(wrong),
    "commit": lambda store, wrong: store.commit(wrong),
    "discard": lambda store, wrong: store.discard(wrong),
    "slices": lambda store, wrong: store.read_slices(wrong),
    "columns": lambda store, wrong: store.topic("t").read(columns=wrong),
    "metadata": lambda store, wrong: store.topic("t").read(metadata=wrong),
    "partitions": lambda store, wrong: store.topic("t").read(partitions=wrong),
    "offsets": lambda store, wrong: store.offsets(wrong),
    "keys": lambda store, wrong: store.topic("t").push_many([b"x", b"y"], keys=wrong),
    "headers": lambda store, wrong: store.topic("t").push_many([b"x", b"y"], headers=wrong),
    "timestamps": lambda store, wrong: store.topic("t").push_many([b"x", b"y"], timestamps=wrong),
    "staged keys": lambda store, wrong: store.stage().write("t", TABLE, keys=wrong),
    "staged headers": lambda store, wrong: store.stage().write("t", TABLE, headers=wrong),
    "staged timestamps": lambda store, wrong: store.stage().write("t", TABLE, timestamps=wrong),
    "staged topic": lambda store, wrong: store.stage().write(wrong, TABLE),
    "staged owner": lambda store, wrong: store.stage(owner=wrong),
    "numbers of": lambda store, wrong: store.pubsub_numsub(wrong),
    "names like": lambda store, wrong: store.pubsub_channels(wrong),
    "unsubscribe": lambda store, wrong: store.pubsub().unsubscribe(wrong),
    "punsubscribe": lambda store, wrong: store.pubsub().punsubscribe(wrong),
    "reason": lambda store, wrong: channel(store).requeue_many([], 0.0, wrong),
}


@pytest.mark.parametrize("call", LISTS)
def test_wrong_type_is_refused_with_a_clear_error(call: str, store: jjq.Store) -> None:
    record = store.subscriber("s").peek()
    for wrong in (5, 2.5, object(), {"a": 1}, [object()], [None], [[5]], record, [record], store.topic("t"), [store]):
        if call == "staged topic" and isinstance(wrong, jjq.Topic):
            continue
        with pytest.raises(jjq.InvalidArgument) as caught:
            LISTS[call](store, wrong)
        assert len(str(caught.value)) < 1000
    assert [each.end for each in store.topic("t").offsets()] == [2]
    assert not store.writers()


def test_producer_refuses_invalid_timeouts_callbacks_and_topics(store: jjq.Store) -> None:
    with store.producer(linger_ms=60_000) as producer:
        future = producer.push("t", b"v")
        for wrong in (float("nan"), -1, "1", True, [], object()):
            for wait in (future.result, future.exception, producer.flush):
                with pytest.raises(jjq.InvalidArgument, match="timeout"):
                    wait(wrong)  # type: ignore[operator]
        for wrong in ([], {}, None, 5, store.topic("t")):
            with pytest.raises(jjq.InvalidName):
                producer.push(wrong, b"v")  # type: ignore[arg-type]
        with pytest.raises(jjq.InvalidArgument, match="on_error"):
            store.producer(on_error="print")
        producer.flush(float("inf"))
        assert future.result(1e300).offset == 2


def test_record_passed_instead_of_a_delivery_is_reported(store: jjq.Store) -> None:
    with channel(store) as consumer:
        (delivery,) = consumer.receive()
        with pytest.raises(jjq.InvalidArgument, match=mentioning("deliveries", "Record")):
            consumer.ack_many([delivery.record])  # type: ignore[list-item]
        with pytest.raises(jjq.InvalidArgument, match=mentioning("list", "Delivery")):
            consumer.ack_many(delivery)  # type: ignore[arg-type]
        consumer.ack_many(iter([delivery]))
        assert consumer.counts().acked == 1


def test_string_is_refused_where_a_list_of_strings_is_expected(store: jjq.Store) -> None:
    for use in (store.offsets, lambda text: store.topic("t").push_many([b"x", b"y"], keys=text)):
        with pytest.raises(jjq.InvalidArgument, match=r"\bstr\b"):
            use("ab")
    assert check_list(("a", "b"), str, "names") == check_list({"a": 1, "b": 2}.keys(), str, "names") == ["a", "b"]


def test_error_identifies_the_invalid_record_in_a_batch(store: jjq.Store) -> None:
    topic = store.create_topic("n", schema=pa.schema([("n", pa.int32())]))
    for wrong, said in (({"n": "x"}, mentioning("record 3", "'n'", "int32")), ("x", mentioning("record 3", "str"))):
        with pytest.raises(jjq.SchemaMismatch, match=said):
            topic.push_many([{"n": 1}, {"n": None}, {}, wrong, wrong])  # type: ignore[list-item]
    with pytest.raises(jjq.SchemaMismatch, match=r"^column 'n'.*int32"):
        topic.push({"n": "x"})
    assert topic.offsets()[0].end == 0


@pytest.mark.parametrize(
    ("kind", "better"),
    [
        (pa.decimal256(50, 2), "decimal128"),
        (pa.null(), "null"),
        (pa.struct([]), "field"),
        (pa.month_day_nano_interval(), "string"),
        (pa.list_(pa.null()), "null"),
    ],
    ids=str,
)
def test_unsupported_type_error_suggests_a_supported_type(store: jjq.Store, kind: pa.DataType, better: str) -> None:
    with pytest.raises(jjq.SchemaMismatch, match=mentioning("'n'", "Spark", better)):
        store.create_topic("n", schema=pa.schema([("n", kind)]))


@pytest.mark.parametrize("url", ["jjq://localhost:4750", "jjq+tls://host", "s3://bucket/store"])
def test_url_is_refused_as_a_directory(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for given in (url, Path(url)):
        with pytest.raises(jjq.InvalidArgument, match=r"jjq\.connect"):
            jjq.open(given)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("file:///data/jjq", "path"),
        ("s3://bucket/store", "local"),
        ("https://host:4751", mentioning("jjq+tls://host:port")),
    ],
)
def test_address_error_suggests_the_correct_form(url: str, says: str) -> None:
    with pytest.raises(jjq.InvalidArgument, match=says):
        jjq.open(url)


@pytest.mark.parametrize("time", ["2020-01-01T00:00:00Z", datetime(2020, 1, 1, tzinfo=UTC)])
def test_datetime_passed_as_microseconds_suggests_the_right_argument(store: jjq.Store, time: Any) -> None:
    topic = store.topic("t")
    with pytest.raises(jjq.InvalidArgument, match=mentioning("microseconds", "resolve")):
        topic.offset_for_timestamp(time)
    assert topic.resolve(time) == {0: 0}


@pytest.mark.parametrize("time", [1_767_225_600, 1_767_225_600_000])
def test_time_lookups_refuse_seconds_and_milliseconds(store: jjq.Store, time: int) -> None:
    with pytest.raises(jjq.InvalidArgument, match=mentioning("milliseconds", "resolve")):
        store.topic("t").offset_for_timestamp(time)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", ["~", "~/store", "~somebody/store"])
def test_tilde_path_is_not_created_in_the_working_directory(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for given in (path, Path(path)):
        for way in (jjq.open, jjq.Store):
            with pytest.raises(jjq.InvalidArgument, match="~"):
                way(given)
    for command in (["topic", "create", "t"], ["verify"], ["repair"], ["serve", "--http-port", "0"], ["token", "list"]):
        assert main([*command, f"--store={path}"]) == 2
        assert "~" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    jjq.open(f"./{path}").close()
    jjq.Store(f"./{path}", create=False).close()
    assert main([f"--store=./{path}", "topic", "create", "t"]) == 0
    assert main([f"--store=./{path}", "token", "list"]) == 0
    with Broker(load({"store": f"./{path}", "http": "no", "flight_port": "0"}, {})):
        assert (tmp_path / path / "catalog.db").exists()


@pytest.mark.parametrize("path", ["", "  "])
def test_empty_path_is_refused(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty path usually comes from an unset variable and does not mean the working directory."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(jjq.InvalidArgument, match="path"):
        jjq.open(path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (
            pa.table({"n": [1.0, float("nan")]}),
            mentioning("nan", "fill_nan(None)"),
        ),
        (pl.DataFrame({"n": [1.0, float("nan")]}), mentioning("nan", "null")),
        (pd.DataFrame({"n": [1.0, 1.5]}), mentioning("double", "int64", "1.5")),
        (pa.table({"n": [float("inf")]}), "inf"),
        *[
            (column, mentioning("pa.table({'name': column})"))
            for column in (pd.Series([1], name="n"), pl.Series("n", [1]), pa.array([1]), pa.chunked_array([[1]]))
        ],
        (pl.LazyFrame({"n": [1]}), mentioning("LazyFrame", "collect()")),
        ([{"n": 1}], mentioning("list", "push_many")),
        ({"n": [1]}, mentioning("dict", "pa.table")),
    ],
    ids=lambda value: type(value).__name__,
)
def test_mismatched_table_is_refused_with_advice(store: jjq.Store, data: Any, says: str) -> None:
    topic = store.create_topic("s", schema=NUMBERS)
    with pytest.raises((jjq.SchemaMismatch, jjq.InvalidArgument), match=says):
        topic.push_table(data)
    assert topic.offsets()[0].end == 0


def test_data_frame_passed_as_rows_suggests_the_right_method(store: jjq.Store) -> None:
    topic = store.create_topic("s", schema=NUMBERS)
    for frame in (pd.DataFrame({"n": [1]}), pl.DataFrame({"n": [1]}), pa.table({"n": [1]}), pl.LazyFrame({"n": [1]})):
        for push in (topic.push, topic.push_many):
            with pytest.raises((jjq.SchemaMismatch, jjq.InvalidArgument), match="push_table"):
                push(frame)  # type: ignore[arg-type]
