"""A redaction covers the records that existed when it began."""

import pytest

from tests.support.redaction import records, short_recheck, visits, without  # noqa: F401


@pytest.mark.embedded
def test_a_match_that_arrives_during_the_search_is_kept(store):
    topic, late = visits(store), []
    before = records(store)

    def push_once(*_):
        if not late:
            topic.push({"user": 117, "email": "signed up again"})
            late.append(records(store)[-1])

    assert store.redact("visits", "user = 117", progress=push_once) == 2
    assert records(store) == without(before, {117}) + late
