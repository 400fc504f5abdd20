"""Text is UTF-8 unless a byte order mark or --encoding says otherwise. Nothing is guessed."""

import gzip

import pytest

from jjq.loading.options import InputError
from tests.support.loading import load

FILES = {"in.csv": "город\nКазань\n上海\n", "in.jsonl": '{"город": "Казань"}\n{"город": "上海"}\n'}
VALUES = {"город": ["Казань", "上海"]}
WIDE_ENCODINGS = ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]


def refused_line(*arguments, **options):
    with pytest.raises(InputError) as caught:
        load(*arguments, **options)
    return caught.value.details["line"]


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", ["utf-8", *WIDE_ENCODINGS])
def test_byte_order_mark_decides_even_against_the_flag(tmp_path, name, encoding):
    content = ("\ufeff" + FILES[name]).encode(encoding)
    for batch_bytes in (1, 5):
        assert load(tmp_path / name, content, batch_bytes=batch_bytes).to_pydict() == VALUES
    assert load(tmp_path / name, content, encoding="windows-1252").to_pydict() == VALUES


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", WIDE_ENCODINGS)
def test_wide_text_without_a_mark_needs_its_encoding(tmp_path, name, encoding):
    content = FILES[name].encode(encoding)
    assert refused_line(tmp_path / name, content) == 1
    assert refused_line(tmp_path / name, columns="город:binary") == 1
    assert refused_line(tmp_path / name, encoding="windows-1252") == 1
    assert load(tmp_path / name, encoding=encoding).to_pydict() == VALUES


def test_nul_in_a_value_is_kept(tmp_path):
    path = tmp_path / "in.csv"
    assert load(path, "a\nx\0y\n")["a"].to_pylist() == ["x\0y"]
    assert refused_line(path, "x\0y\n", "a:string", no_header=True) == 1
    assert load(path, None, "a:string", no_header=True, encoding="utf-8")["a"].to_pylist() == ["x\0y"]


@pytest.mark.parametrize(
    ("encoding", "text"),
    [("windows-1252", "Größe – 5 €"), ("cp1250", "Wrocław"), ("cp1254", "Muğla"), ("cp949", "03월 01일")],
)
def test_legacy_text_needs_its_encoding(tmp_path, encoding, text):
    path = tmp_path / "in.csv"
    with pytest.raises(InputError, match="--encoding windows-1252") as caught:
        load(path, f"a\nplain\n{text}\n".encode(encoding))
    assert caught.value.details["line"] == 3
    assert load(path, encoding=encoding, batch_bytes=1)["a"].to_pylist() == ["plain", text]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("mark", "encoding", "bad_bytes"),
    [("", "utf-8", b"\xe9x"), ("", "utf-8", b"\xe2\x82"), ("\ufeff", "utf-16-be", b"\xdc\0\0x")],
)
def test_late_byte_is_reported_at_its_line(tmp_path, line_end, mark, encoding, bad_bytes):
    content = (mark + line_end.join(["a", *["é上x"] * 2000, "y"])).encode(encoding) + bad_bytes
    for batch_bytes in (37, 1 << 20):
        assert refused_line(tmp_path / "in.csv.gz", gzip.compress(content), batch_bytes=batch_bytes) == 2002


@pytest.mark.parametrize("malformed", ["fail", "null", "drop"])
@pytest.mark.parametrize("columns", ["a:string b:string", "a:binary b:string"])
def test_tolerating_malformed_rows_does_not_lose_text(tmp_path, malformed, columns):
    assert refused_line(tmp_path / "in.csv", b"a,b\nx,y\nx,caf\xe9\n", columns, malformed=malformed) == 3


@pytest.mark.parametrize("encoding", ["ascii", "utf-16"])
def test_wrong_encoding_is_an_input_error(tmp_path, encoding):
    assert refused_line(tmp_path / "in.csv", "é\nx\n", encoding=encoding) == 1
