"""A redaction finds text however JSON spells it."""

import json

import pytest

import jjq
from jjq.engine import redaction_state


@pytest.fixture
def remaining(tmp_path, monkeypatch):
    """Redacts values that are each in a sealed file of their own, and returns those that are left."""
    monkeypatch.setattr(redaction_state, "RECHECK_S", 0)

    def redact(values, where):
        with jjq.open(tmp_path, maintenance=False) as store:
            topic = store.create_topic("raw", schema={"value": str}, segment_rows=1, sync="none")
            for value in [*values, None]:
                topic.push({"value": value})
            store.maintain()
            count = store.redact("raw", where)
            left = topic.read().read_all()["value"].drop_null().to_pylist()
        assert count == len(values) - len(left)
        return left

    return redact


ZOE = ['"Zoë"', r'"Zo\u00eb"', r'"Zo\u00EB"']
OTHERS = ['"Zoe"', r'"Zo\u00e9"', r'"\ud83d \u12"', r'"a \u0022Zo\u00eb\u0022"']


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    "where", ["""contains(value, '"Zoë"')""", r"""contains(value, '"Zo\\u00eb"')""", """value IN ('"Zoë"', 'x')"""]
)
def test_every_spelling_is_erased(remaining, where):
    assert remaining(ZOE + OTHERS, where) == OTHERS


def test_negation_spares_every_spelling(remaining):
    assert remaining(ZOE + OTHERS, """NOT contains(value, '"Zoë"')""") == ZOE


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("𠮷田", json.dumps("𠮷田")),
        ("𠮷田", json.dumps(json.dumps({"name": "𠮷田"}))),
        ("users/17", r'"users\/17"'),
        ("ann+shop@example.org", r'"ann\u002Bshop@example.org"'),
        (r"SHOP\\\\Émile", json.dumps("SHOP\\Émile")),
    ],
)
def test_escapes_of_other_encoders_are_erased(remaining, text, value):
    assert remaining([value, "other"], f"contains(value, '{text}')") == ["other"]
