"""Conditional commits and the topic IDs of batches, beside release 0.4.0."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.harness import V0_4, broker


@pytest.mark.exhaustive
def test_the_released_broker_recognises_new_batches_and_refuses_a_condition(tmp_path):
    rows = pa.table({"id": [1]})
    with jjq.open(tmp_path) as store:
        store.create_topic("t", schema=rows.schema, key="id").push_table(rows, writer_id="w", batch_id=1)
    with broker(tmp_path, "--no-http", release=V0_4) as addresses, jjq.connect(addresses["flight"]) as client:
        topic = client.topic("t")
        assert topic.push_table(rows, writer_id="w", batch_id=1).duplicate
        with client.stage() as stage:
            stage.write(topic, rows)
            with pytest.raises(jjq.InvalidArgument, match="upgrade"):
                client.commit(stage.finish(), read_at=[jjq.ReadPoint.of(topic)])
        assert topic.offsets()[0].end == 1
