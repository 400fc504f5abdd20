"""Older versions keep working beside pipes that rescue values, replace types, read Debezium's events or are being rebuilt."""

import pytest

import jjq
from tests.compat.harness import V0_4, V0_5, broker
from tests.support.debezium import table_of

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

RUN = """import jjq, sys
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("orders", exist_ok=True).push('{"x": 0, "l": [], "o": {}}')
    store.create_pipe("orders", "table", exist_ok=True)
    store.run_pipes()
"""
READ = """import jjq, sys
with jjq.connect(sys.argv[1]) as store:
    print(store.pipe("table").rows, store.topic("table").read(columns=["x", "l", "o"]).read_all().to_pylist())
"""


@pytest.mark.rotated(V0_4)
def test_released_table_keeps_its_types_until_it_is_rebuilt(tmp_path):
    path, later = tmp_path / "store", '{"x": 0.5, "l": [1], "o": {"n": 2}}'
    V0_4.python("-c", RUN, path)
    with jjq.open(path, maintenance=False) as store:
        store.alter_pipe("table", on_error="rescue")
        store.topic("orders").push_many([later, '{"l": true}'])
        assert store.run_pipes()[0].rescued == 2
        kinds = ["decimal128(21, 2)", "list<item: string>", "map<string, string>"]
        assert list(map(str, store.topic("table").schema.types[:3])) == kinds
        store.rebuild_pipe("table", wait=False)
        V0_4.python("-c", RUN, path)
        assert (store.pipe("table").rows, store.pipe("table").rebuild["rows"]) == (4, 0)
        store.run_pipes()
        rows = store.topic("table").read(columns=["x", "l", "o"]).read_all().to_pylist()
        assert rows[1] == {"x": 0.5, "l": [1], "o": {"n": 2}}
    with broker(path, "--no-http") as addresses:
        assert V0_4.python("-c", READ, addresses["flight"]).strip() == f"4 {rows}"


@pytest.mark.parametrize("release", [V0_4, V0_5], ids=str)
@pytest.mark.rotated
def test_release_leaves_debezium_pipes_alone(tmp_path, release):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        table = table_of(store)
        store.create_pipe("events", "mirror", format="debezium")
        for number, change in enumerate((store.pipe, store.resume_pipe, store.rebuild_pipe)):
            change("mirror")
            table.insert(id=number, n=0, note="a")
            release.python("-c", RUN, tmp_path / "store")
            assert [(each.state, each.rows) for each in store.pipes()] == [("running", number), ("running", number + 1)]
            store.run_pipes()
