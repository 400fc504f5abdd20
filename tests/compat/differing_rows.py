"""Calls whose rows differ from Delta Lake's, as the guide says. As a program, it checks Delta Lake's side."""

from tests.compat.daily_loads import delta_session


def rows_after_each_call(spark, table_class, name, provider):
    """Return the row after a struct is assigned in another order, and after a restore past a new column."""
    spark.sql(f"CREATE TABLE {name} USING {provider} AS SELECT named_struct('a', 0, 'b', 0) pair")
    table = table_class.forName(spark, name)
    table.update(set={"pair": "named_struct('b', 1, 'a', 2)"})
    updated_row = spark.table(name).first()
    version = table.history(1).first().version
    spark.sql(f"ALTER TABLE {name} ADD COLUMNS (later INT)")
    spark.sql(f"UPDATE {name} SET later = 3")
    table_class.forName(spark, name).restoreToVersion(version)
    return [row.asDict(recursive=True) for row in (updated_row, spark.table(name).first())]


if __name__ == "__main__":
    from delta.tables import DeltaTable

    with delta_session() as session:
        rows = rows_after_each_call(session, DeltaTable, "default.t", "delta")
        assert rows == [{"pair": {"a": 1, "b": 2}}] * 2, rows
