"""Version 0.4.0 keeps working beside pipes that rescue values, replace types or are being rebuilt."""

import pytest

import jjq
from tests.compat.harness import V0_4, broker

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
