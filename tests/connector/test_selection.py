"""Selecting topics by name, pattern or partition."""

import json
from pathlib import Path

import pytest

import jjq
from jjq.errors import InvalidArgument
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.options.selection import Selection, compile_java_pattern, parse_selection
from pyspark_jjq.stores import open_topics
from tests.support.readers import close_stores


def pattern(text: str) -> Selection:
    return parse_selection({"subscribepattern": text})


@pytest.mark.parametrize(
    ("expression", "matches", "others"),
    [
        ("flights", ["flights"], ["flights2", "aflights"]),
        ("flights-.*", ["flights-", "flights-a"], ["flights", "a-flights-b"]),
        ("a|bc", ["a", "bc"], ["abc", "ab", "c"]),
        (r"t\d{2}", ["t12"], ["t1", "t123"]),
        (r"\Qa.b\E.*", ["a.b", "a.bc"], ["axb"]),
        (r"\Qa.b", ["a.b"], ["axb"]),
        (r"\p{Alpha}+", ["abc"], ["ab1"]),
        (r"[\p{Lower}_]+", ["a_b"], ["A"]),
        (r"\P{Digit}+", ["abc"], ["ab1"]),
        (r"(?<day>\w)-\k<day>", ["a-a"], ["a-b"]),
        (r"(?i)FLIGHTS", ["flights", "Flights"], ["flight"]),
        (r"(?!x).*(?<=z)\z", ["abz"], ["xz", "ab"]),
        (r"a\.b", ["a.b"], ["a\\b", "axb"]),
        (r"[^.]+", ["ab"], ["a.b"]),
        (r"a++b", ["aab"], ["b"]),
        (r"[\[\]]*a", ["a"], ["b"]),
    ],
)
def test_pattern_uses_java_syntax_and_matches_whole_names(
    expression: str, matches: list[str], others: list[str]
) -> None:
    chosen = pattern(expression)
    assert [name for name in matches + others if chosen.selects(name)] == matches


@pytest.mark.parametrize(
    ("expression", "says"),
    [
        ("a(", "missing )"),
        ("*", "nothing to repeat"),
        ("(?u)a", "ASCII and UNICODE flags"),
        ("[a-z&&[^b]]", "nested character class"),
        ("[a&&b]", "Possible set intersection"),
        (r"\p{IsGreek}", "IsGreek"),
        (r"[\P{Alpha}]", "Alpha"),
    ],
)
def test_invalid_or_java_only_pattern_is_refused(expression: str, says: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        pattern(expression)
    assert says in str(caught.value)
    assert "write an expression such as 'flights-.*'" in str(caught.value)


def test_pattern_is_compiled_once() -> None:
    assert compile_java_pattern("flights-.*") is compile_java_pattern("flights-.*")


def test_assigned_partitions() -> None:
    found = parse_selection({"assign": '{"a":[2,0],"b":[1]}'})
    assert found == Selection(names=("a", "b"), assignment={"a": (0, 2), "b": (1,)})
    assert found.partitions("a", 3) == (0, 2)
    with pytest.raises(InvalidArgument, match=r"assign.*2.*'a'"):
        found.partitions("a", 2)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("a", "JSON"),
        ("[0]", "JSON"),
        ("{}", "assign names no topic"),
        ('{"a":0}', "value 0"),
        ('{"a":[]}', "[]"),
        ('{"a":["0"]}', '"0"'),
        ('{"a":[-1]}', "-1"),
        ('{"a":[true]}', "true"),
        ('{"a":[0,0]}', "'a'"),
        ('{"a":[0],"a":[1]}', "'a'"),
    ],
)
def test_invalid_assignment_is_refused(text: str, says: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_selection({"assign": text})
    assert says in str(caught.value)


def test_exactly_one_selection_option_is_required() -> None:
    with pytest.raises(InvalidArgument, match=r'\.option\("subscribePattern", "flights-\.\*"\)'):
        parse_selection({})
    for other in ({"topic": "a"}, {"subscribepattern": "a"}, {"assign": '{"a":[0]}'}):
        with pytest.raises(InvalidArgument, match="subscribe and"):
            parse_selection({"subscribe": "a"} | other)


def test_offsets_must_refer_to_selected_topics() -> None:
    base = {"path": "p", "startingOffsets": json.dumps({"flights": {"0": 1}})}
    with pytest.raises(InvalidArgument, match=r"'flights'.*subscribePattern 'weather"):
        parse_source(base | {"subscribePattern": "weather.*"})
    with pytest.raises(InvalidArgument, match="missing: weather"):
        parse_source(base | {"assign": '{"flights":[0],"weather":[0]}'})
    assert parse_source(base | {"subscribePattern": "f.*"}).selection.pattern == "f.*"


def test_glob_that_matches_nothing_suggests_a_regular_expression(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        for name in ("log.web", "log-app", "other"):
            store.create_topic(name)
    try:
        for given, written in (("log*", "log.*"), ("log?app", "log.app"), ("log.w*", r"log\.w.*")):
            with pytest.raises(InvalidArgument, match="is a regular expression, and matches no topic; ") as told:
                open_topics(str(store.path), pattern(given))
            assert f"; {written!r} matches log" in str(told.value)
            assert open_topics(str(store.path), pattern(written))
        for neither in ("logs*", "log[.-]*x"):
            assert open_topics(str(store.path), pattern(neither)) == []
    finally:
        close_stores()
