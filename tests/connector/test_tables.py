"""How a table's options pass through Spark's catalog. tests/spark/test_tables.py tests the SQL statements."""

from pathlib import Path
from urllib.parse import quote

import pytest

pytest.importorskip("pyspark_jjq.session_tables", reason="pyspark is not installed")

from pyspark.sql.types import IntegerType, StringType, StructField, StructType

from jjq.errors import InvalidArgument
from pyspark_jjq import session_tables

COLUMNS = StructType([StructField("carrier", StringType()), StructField("delay", IntegerType())])
# As Spark 4.3 passes the properties of CREATE TABLE … OPTIONS (path '…', topic 'flights', startingOffsets 'earliest').
PROPERTIES = {
    "location": "file:/data/my%20100%25%20store",
    "path": "file:/data/my%20100%25%20store",
    "provider": "jjq",
    "owner": "someone",
    "comment": "departures",
    "topic": "flights",
    "option.topic": "flights",
    "startingoffsets": "earliest",
    "option.startingoffsets": "earliest",
}
OPTIONS = {"path": "/data/my 100% store", "topic": "flights", "startingoffsets": "earliest"}
NOTED = session_tables.with_options(COLUMNS, OPTIONS)


def test_options_are_separated_from_other_properties() -> None:
    assert session_tables.is_definition(PROPERTIES)
    assert not session_tables.is_definition(OPTIONS)
    assert session_tables.extract_table_options(PROPERTIES) == OPTIONS


def test_misspelt_option_is_kept_for_validation_and_a_property_is_dropped() -> None:
    assert session_tables.extract_table_options({"option.topik": "t", "team": "ops"}) == {"topik": "t"}


@pytest.mark.parametrize("name", ["token", "option.token", "option.TOKEN"])
def test_token_is_never_stored_in_a_table(name: str) -> None:
    with pytest.raises(InvalidArgument, match="token"):
        session_tables.extract_table_options(
            {"provider": "jjq", "option.broker": "jjq://localhost", name: "jjq_secret"}
        )


def test_read_options_override_table_options() -> None:
    assert session_tables.options_for_read({}, NOTED) == OPTIONS
    assert session_tables.options_for_read({"startingoffsets": "latest"}, NOTED) == OPTIONS | {
        "startingoffsets": "latest"
    }
    expected = {"path": OPTIONS["path"], "startingoffsets": "earliest", "subscribepattern": "f.*"}
    assert session_tables.options_for_read({"subscribepattern": "f.*"}, NOTED) == expected


def test_table_schema_selects_columns_unless_the_read_does() -> None:
    noted = session_tables.with_options(
        COLUMNS, OPTIONS | {"columns": "carrier", "METADATA": "_key", "includeHeaders": "true"}
    )
    assert session_tables.options_for_read({}, noted) == OPTIONS
    assert session_tables.options_for_read({"columns": "delay"}, noted) == OPTIONS | {"columns": "delay"}


def test_options_that_name_a_store_ignore_table_options() -> None:
    given = {"path": "/other", "topic": "t"}
    assert session_tables.options_for_read(given, NOTED) == given
    assert session_tables.options_for_write(given, NOTED) == given


def test_read_without_options_explains_how_to_create_the_table() -> None:
    with pytest.raises(InvalidArgument, match="CREATE TABLE flights USING jjq OPTIONS"):
        session_tables.options_for_read({}, COLUMNS)


@pytest.mark.parametrize("given", [{}, {"checkpointlocation": "/c"}, {"writerid": "w", "batchid": "1"}])
def test_write_never_uses_saved_options_but_quotes_them_in_its_error(given: dict[str, str]) -> None:
    schema = session_tables.with_options(COLUMNS, OPTIONS | {"path": "/data/o'clock"})
    with pytest.raises(InvalidArgument, match=r"WITH \(path '/data/o\\'clock', topic 'flights'\)"):
        session_tables.options_for_write(given, schema)


@pytest.mark.parametrize("name", ["my 100% store", "a%20b", "a%25", "plus+é"])
def test_path_is_taken_literally(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    for written in (f"file:{tmp_path}/{name}", f"file:{quote(str(tmp_path / name))}", f"file://{tmp_path}/{name}"):
        assert session_tables.extract_table_options({"provider": "jjq", "path": written})["path"] == str(
            tmp_path / name
        )


def test_relative_path_is_resolved_where_the_table_was_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for written in ("data/jjq", "./data/jjq/", "data/../data/jjq"):
        assert session_tables.extract_table_options({"provider": "jjq", "path": written})["path"] == str(
            tmp_path / "data" / "jjq"
        )


def test_tilde_path_is_refused_when_the_table_is_created() -> None:
    with pytest.raises(InvalidArgument, match="~"):
        session_tables.extract_table_options({"provider": "jjq", "path": "~/jjq"})


def without(*keys: str) -> StructType:
    first, *others = NOTED.fields
    metadata = {key: value for key, value in first.metadata.items() if key not in keys}
    return StructType([StructField(first.name, first.dataType, metadata=metadata), *others])


MARKERS = ("__file_source_constant_metadata_col", "identity.step")


@pytest.mark.parametrize("removed", MARKERS)
@pytest.mark.parametrize("given", [{}, {"topic": "other"}])
def test_options_copied_from_another_table_are_not_used(given: dict[str, str], removed: str) -> None:
    with pytest.raises(InvalidArgument):
        session_tables.options_for_read(given, without(removed))


def test_options_without_any_marker_are_not_used() -> None:
    """jjq 0.2 wrote no markers, so its tables cannot be told from their copies."""
    with pytest.raises(InvalidArgument):
        session_tables.options_for_read({}, without(*MARKERS))


@pytest.mark.parametrize(("spark_version", "warnings"), [((4, 2), 1), ((4, 3), 0)])
def test_only_a_table_read_with_its_own_options_warns(
    spark_version: tuple[int, int], warnings: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyspark_jjq.versions.SPARK", spark_version)
    session_tables.warn_about_read({}, NOTED)
    session_tables.warn_about_read(OPTIONS, COLUMNS)
    assert not caplog.records
    session_tables.warn_about_read({"where": "delay = 1"}, NOTED)
    assert len(caplog.records) == warnings
