"""Concurrent callers keep the rules while their calls share requests."""

import pytest

from tests.histories.readers import READERS
from tests.histories.rows import KEYED, RAW, SHAPES, TYPED
from tests.histories.rules import check
from tests.histories.running import Mix, run_mix, run_script


@pytest.mark.parametrize("shape", SHAPES)
def test_concurrent_callers_keep_the_rules(sites, shape):
    site = sites("directory", shape=shape, partitions=2)
    check(run_script(site, [READERS["Table"](0)], "serve_requests read delete_day serve_requests read"))


@pytest.mark.parametrize("shape", SHAPES)
def test_concurrent_callers_do_not_reach_a_renamed_topic(sites, shape):
    site = sites("directory", shape=shape, partitions=3)
    check(run_script(site, [READERS["Table"](0)], "push rename_beside_callers read " * 3))


@pytest.mark.parametrize("shape", SHAPES)
def test_posted_values_reach_a_corrected_or_replaced_topic(sites, shape):
    site = sites("directory", shape=shape, partitions=2)
    script = "post_to_http read delete_day post_to_http read overwrite post_to_http read recreate post_to_http read"
    history = run_script(site, [READERS["Table"](0)], script)
    check(history)
    assert [len(call.records) for call in history.calls if call.name == "post_to_http"] == [1] * 8


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("backend", "shape"), [("directory-broker", KEYED), ("directory", TYPED), ("postgres", RAW)])
def test_concurrent_callers_keep_the_rules_beside_corrections(processes, sites, backend, shape):
    site = sites(backend, shape=shape, partitions=3)
    operations = ["serve_requests", "post_to_http", "delete_day", "overwrite", "recreate", "maintain", "repair"]
    operations.append("rename_beside_callers")
    check(run_mix(processes, site, Mix(0, operations, ["Table"], steps=8)))
