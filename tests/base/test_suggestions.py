"""Suggestions for unknown names in Spark options and Python calls."""

from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.base.checks import reject_duplicate_keys
from jjq.base.suggestions import find_likely_names, suggest_name
from jjq.cli import main
from jjq.errors import InvalidArgument
from jjq.server.http.bodies import parse_json
from jjq.server.http.records import parse_start_json, parse_start_text
from pyspark_jjq.options.parse import parse_source


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        ("startingOffset", "startingOffsets"), ("starting_offsets", "startingOffsets"), ("since", "startingTimestamp"),
        ("fromBeginning", "startingOffsets"), ("bootstrapServers", "broker"), ("topics", "topic"),
        ("maxRecordsPerTrigger", "maxOffsetsPerTrigger"), ("group", "subscriber"), ("directory", "path"),
    ],
)  # fmt: skip
def test_spark_option_suggests_the_jjq_equivalent(option: str, hint: str) -> None:
    with pytest.raises(InvalidArgument, match=f"did you mean {hint}[?]"):
        parse_source({"path": "p", "topic": "t", option: "x"} if option != "topics" else {"path": "p", option: "x"})


def test_python_keyword_suggests_the_jjq_equivalent(tmp_path: Path) -> None:
    wrong: Any = {"readonly": True}
    with pytest.raises(TypeError, match=r"jjq\.open takes no argument 'readonly'; did you mean read_only\?"):
        jjq.open(tmp_path, **wrong)
    with pytest.raises(TypeError, match=r"jjq\.connect.*'patience'.*url, token"):
        jjq.connect("jjq://localhost:1", patience=wrong)
    assert list(tmp_path.iterdir()) == []


def test_suggestions_prefer_spelling_then_aliases_then_close_matches() -> None:
    assert find_likely_names("Time-Out", ["timeout", "time_out_s"]) == ["timeout"]
    assert find_likely_names("since", ["--json", "--start"]) == ["--start"]
    assert find_likely_names("since", ["--json"]) == []
    assert find_likely_names("key", ["--key", "--columns"]) == ["--key"]
    assert find_likely_names("key", ["topic", "keyColumn"]) == ["keyColumn"]


def test_a_start_that_names_a_partition_twice_is_an_error() -> None:
    for text in ("0:1,0:2", "0:1,1:2,00:3"):
        with pytest.raises(InvalidArgument, match="names partition 0 twice"):
            parse_start_text(text)
    with pytest.raises(InvalidArgument, match="names partition 0 twice"):
        parse_start_json({"0": 1, "00": 2})
    with pytest.raises(Exception, match="'0'"):
        parse_json(b'{"start": {"0": 1, "0": 2}}', reject_duplicate_keys)
    assert parse_start_text("0:1,1:2") == {0: 1, 1: 2} == parse_start_json({"0": 1, "1": 2})


@pytest.mark.parametrize(
    ("starts", "said"),
    [('{"t":{"0":1,"00":2}}', "names partition 0 twice"), ('{"t":{"0":1,"0":2}}', "'0'")],
)
def test_spark_start_that_names_a_partition_twice_is_an_error(starts: str, said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        parse_source({"path": "p", "topic": "t", "startingOffsets": starts})


@pytest.mark.parametrize(
    ("names", "hint"),
    [
        ([], ""),
        (["orders", "other"], "did you mean 'orders'?"),
        (["a", "b"], "available: a, b"),
        (["a", "b", "c", "d", "e", "f", "g"], "available: a, b, c, d, e and 2 more"),
        ([*map(str, range(9000)), "orders"], "did you mean 'orders'?"),
        ([*map(str, range(9000)), "Orders"], "available: 0, 1, 2, 3, 4 and 8996 more"),  # only some names are compared
    ],
)
def test_unknown_name_lists_alternatives(names: list[str], hint: str) -> None:
    assert suggest_name("order", names) == hint


def test_topic_name_passed_as_a_subscriber_is_recognised(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t")
        with pytest.raises(jjq.SubscriberNotFound, match="create_subscriber"):
            store.subscriber("t")


@pytest.mark.parametrize("read_only", [None, True])
def test_file_passed_as_a_store_is_reported_as_a_file(tmp_path: Path, read_only: bool | None) -> None:
    (tmp_path / "file").write_bytes(b"x")
    with pytest.raises(jjq.StoreNotFound, match=r"file.*directory"):
        jjq.open(tmp_path / "file", create=False, read_only=read_only)
    assert main(["--store", str(tmp_path / "file"), "topic", "list"]) == 1
