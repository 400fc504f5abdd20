"""The catalog's accepted formats, column defaults and views, without a JVM."""

import pytest
from pyspark.sql.types import CharType, LongType, StructField, StructType

import jjq
from tests.support.adapter_requests import ID, Adapter

pytestmark = pytest.mark.embedded


def test_a_table_reports_the_accepted_format_that_it_was_created_as(store):
    plain, accepting = Adapter(store), Adapter(store)
    accepting.store = plain.store | {"acceptFormats": "Delta, iceberg"}
    for adapter, provider in ((plain, "delta"), (accepting, "hudi")):
        with pytest.raises(jjq.InvalidArgument, match="acceptFormats"):
            adapter.create("t", ID, properties={"provider": provider})
    accepting.create("t", ID, properties={"provider": "DELTA"})
    store.overwrite_topic("t", [{"id": 1}])
    for adapter, provider in ((plain, "jjq"), (accepting, "delta")):
        properties = {entry["name"]: entry["value"] for entry in adapter.ask("load", name="t")["properties"]}
        assert (properties["provider"], adapter.scan(adapter.table("t"))) == (provider, [(1,)])


def test_a_stream_must_have_the_columns_with_defaults(store):
    adapter, column = Adapter(store), StructField("n", LongType(), metadata={"CURRENT_DEFAULT": "7"})
    table = adapter.create("t", ID, column)["table"]
    with pytest.raises(jjq.SchemaMismatch):
        adapter.writer(StructType([ID]), streaming=True, table=table)
    assert adapter.writer(StructType([ID, column]), streaming=True, table=table).target.target_schema.names == [
        "id",
        "n",
    ]


def test_the_default_of_a_char_column_is_padded_only_for_writes(store):
    adapter = Adapter(store)
    adapter.create("t", StructField("c", CharType(3), metadata={"CURRENT_DEFAULT": "'a'"}))
    shown, written = (
        adapter.ask("load", name="t", privileges=privileges)["columns"]["fields"][0]["metadata"]["CURRENT_DEFAULT"]
        for privileges in ([], ["INSERT"])
    )
    assert (shown, "rpad(" in written) == ("'a'", True)  # tests/spark/test_catalog_edits.py checks the rows


def test_a_char_column_takes_only_the_binary_collation(store):
    def create(collation):
        Adapter(store).create("t", StructField("c", CharType(3), metadata={"__COLLATIONS": {"c": collation}}))

    with pytest.raises(jjq.InvalidArgument):
        create("spark.UTF8_LCASE")
    create("spark.UTF8_BINARY")  # as SHOW CREATE TABLE prints it
    assert store.topic("t").schema.names == ["c"]


@pytest.mark.parametrize("mode", ["EVOLUTION", "TYPE EVOLUTION"])
def test_a_view_with_schema_evolution_is_refused(store, mode):
    adapter, view = Adapter(store), {"schema_mode": "COMPENSATION"}
    adapter.ask("put_view", name="v", mode="create", view=view)
    with pytest.raises(jjq.InvalidArgument):
        adapter.ask("put_view", name="v", mode="replace", view={"schema_mode": mode})
    assert store.backend.views().get("v") == view
