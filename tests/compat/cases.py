"""Chooses the releases whose fixtures CI uses. `--all` uses those of every release."""

from typing import Any

import pytest

from tests.compat.harness import LATEST, Release, since


def releases_since(first: Release) -> list[Any]:
    """Return a test's parameters. CI has the release that introduced a fixture and the last one, which alone is quick."""
    marks = {first: pytest.mark.slow} | {LATEST: ()}
    return [pytest.param(each, marks=marks.get(each, pytest.mark.exhaustive), id=str(each)) for each in since(first)]


def every_release_since(first: Release) -> list[Any]:
    """Return the parameters of a test that CI runs for every release. Only the last one is quick."""
    return [pytest.param(each, marks=() if each == LATEST else pytest.mark.slow, id=str(each)) for each in since(first)]
