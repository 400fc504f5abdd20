"""Tasks and runs of the ingest job read each column's ambiguous values in one way."""

import pyarrow as pa
import pytest

from jjq.loading.ledger import ConventionLedger
from jjq.loading.options import InputError, ReadOptions
from jjq.loading.sources import InputFile, InputSource

SCHEMA = pa.schema([("price", pa.float64()), ("n", pa.int32())])


@pytest.fixture
def source(tmp_path):
    def source(name, *prices, **options):
        (tmp_path / name).write_text("price\tn\n" + "".join(f"{price}\t1\n" for price in prices))
        return InputSource(InputFile(tmp_path / name), ReadOptions("csv", **options), lambda _: None)

    return source


def read(ledger, source):
    return [price for table in ledger.read_tables(source, SCHEMA) for price in table["price"].to_pylist()]


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_another_file_settles_an_ambiguous_value(source, tmp_path, has_checkpoint):
    files = [source("a", "1.250"), source("b", "0,5")]
    assert read(ConventionLedger(tmp_path if has_checkpoint else None, files), files[0]) == [1250]


def test_later_file_cannot_contradict_a_choice_without_a_flag(source, tmp_path):
    first, later, given = source("a", "1.250"), source("b", "0,5"), source("c", "0,5", "1.250", decimal="comma")
    assert read(ConventionLedger(tmp_path, [first]), first) == [1.25]
    with pytest.raises(InputError, match="--decimal"):
        read(ConventionLedger(tmp_path, [later]), later)
    assert read(ConventionLedger(tmp_path, [given]), given) == [0.5, 1250]


@pytest.mark.parametrize("step", [1, -1])
def test_concurrent_readers_notice_a_conflict_also_on_retry(source, tmp_path, step):
    files = [source("a", "0.5", "1.250"), source("b", "0,5", "1.250")][::step]
    first, second = ConventionLedger(tmp_path, files), ConventionLedger(tmp_path, files)
    read(first, files[0])
    for ledger in (second, ConventionLedger(tmp_path, files)):
        with pytest.raises(InputError, match="--decimal"):
            read(ledger, files[1])
