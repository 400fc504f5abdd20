"""The cdc job is in the list of jobs."""

import pyarrow as pa

import jjq
from jjq.history.queries import QueryInfo
from pyspark_jjq.debezium import Replica
from tests.support.debezium import current, table_of
from tests.support.job_commits import offsets_in


def test_job_has_one_entry_with_its_lag_after_an_empty_start_and_a_repeat(tmp_path):
    with jjq.open(tmp_path / "store") as store:
        table = table_of(store)
        [events] = store.topics()

        def apply(batch_id):
            rows = events.read(metadata=["_partition", "_offset", "_key"]).read_all()
            records = pa.table({name.removeprefix("_"): rows[name] for name in rows.schema.names})
            ends = [partition.end for partition in events.offsets()]
            query = QueryInfo("cdc", source_offsets=(offsets_in(events, *ends),))
            Replica(store, events.name, "orders").apply(records, "query", batch_id, query)

        apply(0)
        table.insert(id=1, n=0, note="a")
        apply(1)
        apply(1)
        table.insert(id=2, n=0, note="b")

        [job] = store.stats()["jobs"]
        assert (job["name"], job["targets"], job["lag"]) == ("cdc", ["orders"], 1)
        assert current(store) == [(1, 0, "a")]
