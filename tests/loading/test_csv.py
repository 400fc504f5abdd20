"""Detection of the layout of CSV files."""

import bz2
import csv
import gzip
import io
import lzma
import random

import pyarrow as pa
import pytest

from jjq.errors import SchemaMismatch
from jjq.loading.csv_syntax import Dialect
from jjq.loading.options import InputError, OptionError
from tests.support.loading import load

TEXT = "id,home_town,price\n1,Zürich,2.5\n2,Gävle,10.25\n"
COLUMNS = "id:int64 home_town:string price:double"
VALUES = {"id": [1, 2], "home_town": ["Zürich", "Gävle"], "price": [2.5, 10.25]}
COMPRESSED = {
    "gzip": gzip.compress(TEXT[:20].encode()) + gzip.compress(TEXT[20:].encode()),
    "zstd": pa.compress(TEXT.encode(), "zstd", asbytes=True),
    "bzip2": bz2.compress(TEXT.encode()),
    "xz": lzma.compress(TEXT.encode()),
}
SPELLINGS = {
    **COMPRESSED,
    **{name: TEXT.encode(name) for name in ("utf-8-sig", "utf-16", "utf-32")},
    **{f"separator {each!r}": TEXT.replace(",", each) for each in (";", "\t", "|", ", ")},
    **{f"line end {each!r}": TEXT.replace("\n", each) for each in ("\r\n", "\r", ",\n", "\n\n  \n,,\n")},
    **{f"title {each!r}": each + TEXT for each in ("Prices\n", "Prices,,\n,,\n", "# a: 1\n# b, c\n", "sep=,\n")},
    "decimal commas": TEXT.replace(",", ";").replace(".", ","),
    "no final line end": TEXT.rstrip(),
    "spaces in the header": TEXT.replace("id,", " id ,"),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "in.csv"


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_spellings_give_the_same_rows(path, spelling):
    assert load(path, SPELLINGS[spelling]).to_pydict() == VALUES
    assert load(path, columns=COLUMNS, batch_bytes=3).to_pydict() == VALUES


@pytest.mark.parametrize("codec", COMPRESSED)
def test_truncated_compression_is_refused(path, codec):
    with pytest.raises(InputError):
        load(path, COMPRESSED[codec][:-5], COLUMNS)


def test_names_match_despite_case_and_spacing(path):
    assert load(path, TEXT.replace("id,home_town", "ID,Home Town"), COLUMNS).to_pydict() == VALUES
    assert load(path, "a b,a_b\n1,2\n").to_pylist() == [{"a b": 1, "a_b": 2}]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        (",n\n0,5\n1,6\n", {"column_1": [0, 1], "n": [5, 6]}),
        (",,v\na,b,c\nd,e,g\n", {"column_1": ["a", "d"], "column_2": ["b", "e"], "v": ["c", "g"]}),
        ("a,b\nx,y,\nz,3,\n", {"a": ["x", "z"], "b": ["y", "3"]}),
        ("n,N\n1,2\n", {"n": [1], "N_2": [2]}),
        ("tags\na;b\nc;d\ne;f\n", {"tags": ["a;b", "c;d", "e;f"]}),
        ("tags\n\na;b\nc;d\n", {"tags": ["", "a;b", "c;d"]}),
        ("a,b\n x ,NA\n#y,\n", {"a": [" x ", "#y"], "b": ["NA", ""]}),
        ('a,b\n12" pie,"C:\\"\n', {"a": ['12" pie'], "b": ["C:\\"]}),
        ('a,b\n1,"a \\"b\\", c"\n', {"a": [1], "b": ['a "b", c']}),
        ('a, b\n1, "x, y"\n', {"a": [1], "b": ["x, y"]}),
        ('n\n1\n""\n', {"n": [1, None]}),
    ],
)
def test_unusual_tables(path, text, values):
    assert load(path, text).to_pydict() == values


@pytest.mark.parametrize(
    ("content", "line", "options", "last"),
    [
        ("a;b,c\nx;y,z\n", 1, {"delimiter": ";"}, ["y,z"]),
        ('a,b\n1,"open\n2,x\n', 2, {"quoting": "none"}, ['"open', "x"]),
        ('a\tb\n1\t"Big" Joe\n', 2, {"quoting": "none"}, ['"Big" Joe']),
        ("a,b\nx,1\ny,2\nTotal,3\n\n", 4, {"skip_footer": 1}, [1, 2]),
        ("a,b\nx,1\ny,2\nTotal,3\n", 4, {"skip_footer": 0}, [1, 2, 3]),
        ("a,b\n,kg\nx,1\ny,2\n", 2, {"skip_rows": 1}, [1, 2]),
        ("Names\na,b\nx,y\n", 2, {"header_line": 2}, ["y"]),
        ("a,b\n1,Казань\n".encode("cp1251"), 2, {"encoding": "cp1251"}, ["Казань"]),
        ("a,b\n1,Wrocław\n".encode("cp1250"), 2, {"encoding": "cp1250"}, ["Wrocław"]),
        ('a;b\n"x\ny";7\n\nz;1.250\n', 5, {"decimal": "comma"}, [7, 1250]),
    ],
)
def test_error_names_the_line_and_a_flag_that_settles_it(path, content, line, options, last):
    with pytest.raises(InputError, match="--" + next(iter(options)).replace("_", "-")) as caught:
        load(path, content)
    assert caught.value.details["line"] == line
    assert load(path, **options).columns[-1].to_pylist() == last


def test_binary_columns_keep_their_bytes(path):
    assert load(path, b"a\n\xe9\x81\n", "a:binary").to_pydict() == {"a": [b"\xe9\x81"]}


def test_quoted_null_text_is_null_only_under_spark_rules(path):
    assert load(path, 'a\nNA\n"NA"\n', "a:string", null=["NA"])["a"].to_pylist() == [None, "NA"]
    assert load(path, None, "a:string", null=["NA"], spark_rules=True)["a"].to_pylist() == [None, None]


def test_rename_and_drop(path):
    with pytest.raises(SchemaMismatch, match="--drop home_town"):
        load(path, TEXT, "id:int64 cost:double")
    table = load(path, TEXT, "id:int64 cost:double", drop=["home_town"], rename={"PRICE": "cost"})
    assert table.to_pydict() == {"id": [1, 2], "cost": [2.5, 10.25]}
    assert load(path, "1,2,3\n", no_header=True, drop=["column_2"], rename={"column_1": "a"}).to_pylist() == [
        {"a": 1, "column_3": 3}
    ]
    with pytest.raises(OptionError, match="prise"):
        load(path, TEXT, drop=["prise"])


def test_malformed_rows_can_be_dropped_or_filled_with_null(path):
    text, columns = 'a,b\n1,1\nx,2\n3\n4,"4\n5,5\n', "a:int8 b:int8"
    assert load(path, text, columns, malformed="drop").to_pydict() == {"a": [1, 5], "b": [1, 5]}
    assert load(path, text, columns, malformed="null").to_pydict() == {
        "a": [1, None, 3, 4, 5],
        "b": [1, 2, None, None, 5],
    }


@pytest.mark.slow
@pytest.mark.parametrize("batch_bytes", [17, 1 << 20])
def test_random_text_survives_any_batch_boundary(path, batch_bytes):
    rng, text = random.Random(1), io.StringIO()
    rows = [[f"r{i}", "".join(rng.choices('a"\\,; \r\né\0', k=rng.randrange(9)))] for i in range(300)]
    csv.writer(text).writerows([["a", "b"], *rows])
    table = load(path, text.getvalue(), "a:string b:string", batch_bytes=batch_bytes)
    assert [list(row.values()) for row in table.to_pylist()] == rows


@pytest.mark.parametrize("delimiter", [",", "\t", " ", "]"])
def test_grammar_agrees_with_the_strict_standard_reader(delimiter):
    rng, dialect = random.Random(1), Dialect(delimiter, "double")
    for _ in range(1000):
        text = "".join(rng.choices(f'"""a\r\n{delimiter}', k=rng.randrange(14))) + "\n"
        try:
            rows = list(csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True))
        except csv.Error:
            assert dialect.valid_end(text.encode()) < len(text)
        else:
            assert dialect.valid_end(text.encode()) == len(text)
            expected = [[cell.encode() for cell in row or [""]] for row in rows]
            assert [dialect.split(row) for _, row in dialect.rows(text.encode())] == expected
