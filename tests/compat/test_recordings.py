"""The comparisons accept additions and reject breaking changes."""

from typing import Any

import pytest

from tests.compat.harness import ROOT
from tests.compat.intended_changes import INTENDED_CHANGES, IntendedChange
from tests.compat.probes.names import parameters
from tests.compat.recordings import differences, forms, pattern, signature_breaks

RESPONSE = {"id": "a", "message": "text", "rows": [{"offset": 1}]}


@pytest.mark.parametrize(
    ("change", "compatible"),
    [
        ({"id": "c", "message": "reworded"}, True),
        ({"rows": [{"offset": 1, "new": 2}]}, True),
        ({"id": 1}, False),
        ({"message": None}, False),
        ({"rows": []}, False),
        ({"rows": [{}]}, False),
        ({"rows": [{"offset": 2}]}, False),
        ({"rows": [{"offset": True}]}, False),
    ],
)
def test_response_comparison(change: dict[str, Any], compatible: bool) -> None:
    expected = pattern(RESPONSE, RESPONSE | {"id": "b"})
    assert any(differences(expected, RESPONSE | change)) != compatible


@pytest.mark.parametrize(
    ("function", "compatible"),
    [
        (lambda a, b=1, new=0, *, c=2: None, True),
        (lambda a=0, b=1, c=2: None, True),
        (lambda a, new=0, b=1, *, c=2: None, False),
        (lambda a, b=1, *, new, c=2: None, False),
        (lambda a, /, b=1, *, c=2: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=5, *, c=2: None, False),
        (lambda a, b=1: None, False),
    ],
)
def test_signature_comparison(function: Any, compatible: bool) -> None:
    released = parameters(lambda a, b=1, *, c=2: None)
    assert any(signature_breaks(released, parameters(function))) != compatible


@pytest.mark.parametrize(
    ("released", "now", "compatible"),
    [
        ("3f2a9c01d4e7=0:17@0", "77b0e2c95a10=0:17@0", True),
        ("3f2a9c01d4e7=0:17@0", "77b0e2c95a10=0:17@0#1", False),
        ("3f2a9c01d4e7=0:17@0", "77b0e2c95a1000=0:17@0", False),
        ("1ef00000-0000-6000-8000-00000000000a", "1ef0000000006000800000000000000a", False),
        ("2026-01-02T03:04:05.000006Z", "2031-11-12T13:14:15.000016Z", True),
        ("2026-01-02T03:04:05.000006Z", "2026-01-02T03:04:05.000Z", False),
        ("2026-01-02T03:04:05.000006Z", "2026-01-02T03:04:05.000006+00:00", False),
    ],
)
def test_form_comparison(released: str, now: str, compatible: bool) -> None:
    expected = pattern(forms({"id": released}), forms({"id": released}))
    assert any(differences(expected, forms({"id": now}))) != compatible


def test_intended_change_replaces_only_the_value_that_it_names() -> None:
    recording = {"counts": [4, 4]}
    change = IntendedChange("step", "embedded", ("counts", 1), released_value=4, new_value=1)
    change.apply(recording)
    assert recording == {"counts": [4, 1]}
    with pytest.raises(ValueError, match="counts"):
        change.apply(recording)


def test_each_intended_change_has_its_upgrade_step_in_the_changelog() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    open_section = " ".join(changelog.split("\n## ")[1].split())
    assert [change.upgrade_step for change in INTENDED_CHANGES if change.upgrade_step not in open_section] == []
