"""Writes that could repeat, hide or blank values are either right or warned of."""

import math

import pandas as pd
import pytest

import jjq
from jjq.plans.corrections import EVERY_ROW, Correction


@pytest.mark.parametrize("sequence", [None, "n"])
def test_deleting_all_sequenced_rows_warns(store, caplog, sequence):
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", sequence_by=sequence)
    topic.push({"id": 1, "n": 5})
    assert Correction(store, topic).delete(EVERY_ROW) == 1
    assert ("TRUNCATE" in caplog.text) == bool(sequence)


@pytest.mark.parametrize("mapper", [None, pd.ArrowDtype])
def test_a_rewrite_keeps_nan_or_warns(store, caplog, mapper):
    topic = store.create_topic("t", schema={"id": int, "x": float}, key="id")
    topic.push_many([{"id": 1, "x": math.nan}, {"id": 2, "x": None}])
    point = jjq.ReadPoint.of(topic)
    rows = topic.read(latest_by_key=True, metadata=["_headers"]).read_pandas(types_mapper=mapper)
    store.overwrite_topic("t", rows, read_at=point)
    assert [str(topic.get(i)["x"]) for i in (1, 2)] == ["nan" if mapper else "None", "None"]
    assert ("NaN" in caplog.text) == (mapper is None)


@pytest.mark.parametrize("reads_first", [True, False])
def test_a_draft_that_blanks_a_column_warns(store, caplog, reads_first):
    old = store.create_topic("t", schema={"id": int})
    store.alter_topic("t", add_columns={"added": int, "unused": int}).push({"id": 1, "added": 2})
    early = old.read().read_all()
    draft = store.draft_topic("t", mode="overwrite")
    draft.push_table(early if reads_first else old.read().read_all())
    topic = store.swap_topic(draft)
    assert ("'added'" in caplog.text, "'unused'" in caplog.text) == (reads_first, False)
    assert (store.revert_topic("t") if reads_first else topic).read().read_all()["added"].to_pylist() == [2]
