"""A load of Western files that 0.17.0 began goes on once it names their encoding."""

import pyarrow as pa
import pytest

from jjq.loading.ledger import ConventionLedger
from jjq.loading.options import InputError, ReadOptions
from jjq.loading.sources import InputFile, InputSource
from tests.compat.harness import V0_17

pytestmark = pytest.mark.slow
LOAD = """
import sys
from pathlib import Path
import jjq, pyarrow as pa
from jjq.loading.ledger import ConventionLedger
from jjq.loading.options import ReadOptions
from jjq.loading.sources import InputFile, InputSource

directory = Path(sys.argv[1])
source = InputSource(InputFile(directory / "old.csv"), ReadOptions("csv"), print)
schema = pa.schema([("town", pa.string()), ("price", pa.float64())])
with jjq.open(directory / "store", maintenance=False) as store:
    topic = store.create_topic("t", schema=schema)
    for table in ConventionLedger(directory, [source]).read_tables(source, schema):
        topic.push_table(table)
"""


@pytest.fixture
def western_file(tmp_path):
    """A new file, beside a store and a checkpoint's conventions from 0.17.0."""
    (tmp_path / "old.csv").write_text("town;price\nBern;0,5\n")
    V0_17.python("-c", LOAD, tmp_path)
    path = tmp_path / "new.csv"
    path.write_text("town\tprice\nZürich\t1.250\n", encoding="windows-1252")
    return path


def test_ingest_job_keeps_its_conventions_with_the_encoding(western_file, tmp_path):
    def read_rows(encoding):
        source = InputSource(InputFile(western_file), ReadOptions("csv", encoding), print)
        schema = pa.schema([("town", pa.string()), ("price", pa.float64())])
        return pa.concat_tables(ConventionLedger(tmp_path, [source]).read_tables(source, schema)).to_pylist()

    with pytest.raises(InputError):
        read_rows(None)
    assert read_rows("windows-1252") == [{"town": "Zürich", "price": 1250}]
