"""Regular expressions take linear time. With these texts, a quadratic one runs into the timeout by many minutes."""

import pytest

import jjq
from jjq.base.patterns import check_pattern
from jjq.base.urls import without_password
from jjq.filters import literals
from jjq.loading import csv_header, profiles
from jjq.server.kafka import configs

pytestmark = pytest.mark.timeout(60)
N = 1_000_000


@pytest.mark.parametrize(
    ("pattern", "filler"), [(literals._DOUBLE, "1"), (profiles._IDENTIFIER, " "), (csv_header.NUMBER_OR_DATE, " ")]
)
def test_a_long_value_with_a_unit_is_not_a_number(pattern, filler):
    assert pattern.fullmatch(f"1{filler * N}1")
    assert not pattern.fullmatch(f"1{filler * N} EUR")


def test_a_long_kafka_ratio_is_refused():
    with pytest.raises(ValueError, match="0 to 1"):
        configs._parse_ratio(f"{'0' * N}%")


@pytest.mark.parametrize("filler", [":/a:", "pass"])
def test_a_long_url_loses_only_its_password(filler):
    assert without_password(f"postgresql://ann:s@fe@db?{filler * N}") == f"postgresql://ann@db?{filler * N}"


def test_a_long_topic_pattern_is_refused():
    with pytest.raises(jjq.InvalidArgument):
        check_pattern("[" * N)
