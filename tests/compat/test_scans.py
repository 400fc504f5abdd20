"""Scans beside release 0.4.0."""

import inspect

import httpx
import pytest

import jjq
from jjq import integration, job_support
from tests.compat.harness import V0_4, V0_13, broker
from tests.support.tables import pass_history

pytestmark = pytest.mark.slow


@pytest.mark.rotated(V0_4)
def test_released_names_for_connectors_remain():
    released = V0_4.python("-c", "from jjq import integration; print(*integration.__all__)").split()
    assert "read_latest" in released
    assert [name for name in released if not hasattr(integration, name)] == []


@pytest.mark.rotated(V0_4)
def test_an_older_broker_refuses_filters_and_its_cursors_stay_valid(tmp_path):
    with jjq.open(path := tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", partitions=3)
        topic.push_many([{"id": n} for n in range(9)])
        pass_history(store)
        expected = topic.table().to_pylist()
    with broker(path, release=V0_4) as old, broker(path) as new, jjq.connect(old["flight"]) as store:
        assert store.topic("t").table().to_pylist() == expected
        for read in (store.topic("t").read, store.topic("t").table):
            with pytest.raises(jjq.InvalidArgument):
                read(where="id = 1")
        with pytest.raises(jjq.InvalidArgument):
            store.topic("t").change_feed()
        found, start = [], "earliest"
        for each in (old, new, old):
            page = httpx.get(f"{each['http']}/api/topics/t/table", params={"start": start, "max": 3}).json()
            found, start = found + [record["value"] for record in page["records"]], page["next"]
        assert (found, start) == (expected, None)


def test_released_table_methods_take_offsets_and_producer_times(tmp_path):
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", timestamps="producer")
        time = 1_700_000_000_000_000
        topic.push_many([{"id": n} for n in range(3)], timestamps=[time, time - 1, time - 1])
        assert topic.read_latest(0, 2, None, None, None, "error", {0: time}).read_all().to_pylist() == [{"id": 1}]
        parts = topic.table_parts("earliest", "latest", 2, range(1), False, {})
        assert parts == {0: integration.TablePart(0, 0, 2, 0, ((0, 2),))}


@pytest.mark.parametrize("module", [integration, job_support], ids=["integration", "job_support"])
def test_renamed_helpers_keep_their_names_of_0_13(module):
    released = V0_13.python("-c", f"from {module.__name__} import __all__; print(*__all__)").split()
    assert released
    assert [name for name in released if not hasattr(module, name)] == []


def test_documented_helpers_keep_their_parameters_of_0_13():
    names = [
        "Scan",
        "plan_pieces",
        "read_parts",
        "read_feed",
        "AppendingStage",
        "Append",
        "ChangeRows",
        "Swap",
        "plan_overwrite",
        "ends_as_of",
    ]
    program = (
        "import inspect; from jjq import integration\n"
        f"for name in {names}: print(*inspect.signature(getattr(integration, name)).parameters)"
    )
    for name, line in zip(names, V0_13.python("-c", program).splitlines(), strict=True):
        released_parameters = line.split()
        parameters = list(inspect.signature(getattr(integration, name)).parameters)
        assert parameters[: len(released_parameters)] == released_parameters, name
