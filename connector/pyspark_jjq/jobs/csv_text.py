"""Stops a stream from Spark's CSV reader at text that is not UTF-8.

Spark replaces such bytes with U+FFFD. A valid file can contain that character too, so a row with it only causes a check
of its file. Other files are not read again.
"""

import functools
from pathlib import Path
from urllib.parse import unquote

from pyspark.sql import DataFrame, functions, types

from jjq import JjqError
from jjq.base.terminal import escape_controls
from jjq.loading.options import InputError, ReadOptions
from jjq.loading.sources import InputFile, InputSource
from jjq.loading.text import utf8_chunks

HADOOP_CODECS = {".deflate", ".lz4", ".snappy"}  # the loader cannot decompress these
_REPLACEMENT = "\ufffd"
_TEXT_TYPES = (types.StringType, types.BinaryType, types.VariantType)


def require_utf8(rows: DataFrame) -> DataFrame:
    """Return the same rows, but fail the micro-batch if Spark has replaced bytes in a value or a column's name."""
    is_suspect = functions.lit(any(_REPLACEMENT in name for name in rows.columns))
    for field in rows.schema:
        if isinstance(field.dataType, _TEXT_TYPES):
            column = rows["`" + field.name.replace("`", "``") + "`"]
            is_suspect |= column.cast("string").contains(_REPLACEMENT)
    suspect_url = functions.when(is_suspect, rows.metadataColumn("_metadata")["file_path"])
    return rows.where(functions.udf(_check_file, "boolean", useArrow=False)(suspect_url))


def _check_file(url: str | None) -> bool:
    """Return True, or raise JjqError unless the file is valid UTF-8. Runs on an executor, for every row."""
    if url is None:
        return True
    path = Path(unquote(url.removeprefix("file:")))
    if not url.startswith("file:") or path.suffix in HADOOP_CODECS:
        raise JjqError(
            f"{escape_controls(str(path))} has bytes that are not UTF-8, or the character U+FFFD that Spark puts in their "
            "place; write the file again as UTF-8 under the same name, or pass --no-text-check to store that character"
        )
    _decode_file(path, path.stat().st_mtime_ns)
    return True


@functools.lru_cache(maxsize=1024)
def _decode_file(path: Path, modified_ns: int) -> None:
    """Raise JjqError for a byte that is not UTF-8. `modified_ns` keeps a changed file out of the cache."""
    source = InputSource(InputFile(path), ReadOptions("csv", "utf-8"), lambda _: None)
    try:
        for _ in utf8_chunks(source):
            pass
    except InputError as error:
        message = error.message
        if line := error.details.get("line"):
            message = (
                f"{path}, line {line}: the text is not UTF-8, which Spark's reader requires; repair the line or, if the "
                "whole file has another encoding, convert it to UTF-8 under the same name"
            )
        raise JjqError(escape_controls(message)) from None  # `run` finds this class in Spark's message
