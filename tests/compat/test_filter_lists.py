"""A broker that takes lists only as text still gets every list that fits its filters."""

import pytest

import jjq
from tests.compat.harness import V0_15, broker


@pytest.mark.slow
def test_older_broker_takes_the_lists_that_fit_its_text(tmp_path):
    with broker(tmp_path / "store", "--no-http", release=V0_15) as addresses, jjq.connect(addresses["flight"]) as store:
        topic = store.create_topic("t", schema={"id": int, "name": str})
        topic.push_many([{"id": number, "name": "a"} for number in (0, 1, 2, -1)])
        assert topic.count(where="id IN ?", params=[range(3000)]) == 3
        with pytest.raises(jjq.InvalidArgument, match="upgrade"):
            topic.count(where="id IN ?", params=[range(5000)])
        with pytest.raises(jjq.InvalidArgument, match="upgrade"):
            store.redact("t", "id IN ?", params=[range(200_000)], columns=["name"])
        assert store.redact("t", "id IN ?", params=[range(1, 5000)], columns=["name"]) == 2
        assert store.delete_rows("t", "id NOT IN ?", params=[range(5000)]) == 1  # the client evaluates this filter
