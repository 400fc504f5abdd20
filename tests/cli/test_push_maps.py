"""JSON objects whose keys are data: `--map`, and the messages that advise it."""

import itertools
import json
import re
import shlex

import pyarrow as pa
import pytest

from jjq.cli import main
from tests.support.pushed import all_records

WORDS = list(map("".join, itertools.product("ghjkmnpq", repeat=3)))


@pytest.fixture
def push(store, tmp_path, capsys):
    def run(topic, rows, *flags, code=0):
        path = tmp_path / "in.jsonl"
        path.write_text("\n".join(map(json.dumps, rows)))
        assert main(["push", topic, str(path), "--store", str(store.path), *flags]) == code
        return capsys.readouterr().err

    return run


def advised_flags(message):
    return shlex.split(re.search(r"--map ('.*?'|[\w.]+)", message)[0])


@pytest.mark.slow
@pytest.mark.parametrize("keys", [WORDS, [f"u{n}" for n in range(1000, 1012)]], ids=["many words", "a few IDs"])
def test_following_the_advice_loads_a_file_with_other_keys(store, push, keys):
    first_rows = [{"game": {"High scores": {key: 1}}} for key in keys]
    next_rows = [{"game": {"High scores": {"new": 2, "NEW": None}}}]
    flags = advised_flags(push("struct", first_rows, "--create"))
    error = push("struct", next_rows, code=1)
    assert advised_flags(error) == flags
    assert keys[-1] not in error
    assert push("map", first_rows, "--create", *flags) == ""
    push("map", next_rows)
    scores = [dict(record.value["game"]["High scores"]) for record in all_records(store.topic("map"))]
    assert scores == [row["game"]["High scores"] for row in first_rows + next_rows]


def test_object_with_too_many_keys_for_a_struct_loads_as_advised(store, push):
    rows = [{"seen": {str(n): n for n in range(5000)}}]
    flags = advised_flags(push("t", rows, "--create", code=1))
    push("t", rows, "--create", *flags)
    (record,) = all_records(store.topic("t"))
    assert dict(record.value["seen"]) == rows[0]["seen"]


def test_type_of_the_values_is_inferred_from_all_keys(store, push):
    row = {"a": {"x": {"n": 1}, "y": {"n": 0.5, "tags": {"k": True}}}, "b": [{"x": {"y": "2024-03-25"}}], "c": {}}
    push("t", [row], "--create", *(f"--map={path}" for path in ("a", "a.tags", "b", "b.*", "c")))
    assert store.topic("t").schema.types == [
        pa.map_(pa.string(), pa.struct({"n": pa.float64(), "tags": pa.map_(pa.string(), pa.bool_())})),
        pa.list_(pa.map_(pa.string(), pa.map_(pa.string(), pa.date32()))),
        pa.map_(pa.string(), pa.string()),
    ]


def test_wide_object_with_fixed_keys_gets_no_note(push):
    assert push("t", [{"answers": {f"q{n}": n for n in range(80)}}] * 3, "--create") == ""


@pytest.mark.parametrize("flags", [["--create", "--map", "typo"], ["--create", "--map", "n"], ["--map", "scores"]])
def test_map_flag_that_would_have_no_effect_is_refused(store, push, flags):
    push("t", [{"n": 1, "scores": {"a": 1}}], *flags, code=2)
    assert store.topics() == []
