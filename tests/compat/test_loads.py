"""An overwrite whose condition matches no row, through current and older brokers."""

import pyarrow as pa
import pytest

import jjq
from jjq.integration import Overwrite, Provenance
from tests.compat.harness import V0_6, broker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", [V0_6, None], ids=str)
@pytest.mark.rotated
def test_a_new_day_copies_the_topic_only_if_the_broker_cannot_append_it(tmp_path, release):
    with broker(tmp_path / "store", release=release) as urls, jjq.connect(urls["flight"]) as store:
        (old := store.create_topic("t", schema={"day": int})).push({"day": 1})
        new = store.overwrite_topic("t", [{"day": 2}], "day = 2")
        assert new.read().read_all().to_pydict() == {"day": [1, 2]}
        assert (new.id == old.id) == (release is None)


@pytest.mark.rotated(V0_6)
def test_an_older_broker_refuses_a_dynamic_overwrite_and_keeps_the_rows(tmp_path):
    with broker(tmp_path / "store", release=V0_6) as urls, jjq.connect(urls["flight"]) as store:
        (topic := store.create_topic("t", schema={"day": int})).push({"day": 1})
        for day in (1, 2):
            plan, rows = Overwrite.of(topic, Provenance(), columns=["day"]), pa.table({"day": [day]})
            with store.stage() as stage:
                stage.write(topic, rows)
                files, admitted = stage.finish(), plan.admit(rows, ())
                with pytest.raises(jjq.InvalidArgument, match="upgrade"):
                    plan.commit(store, files, admitted=[admitted])
            assert store.topic("t").read().read_all().to_pydict() == {"day": [1]}
