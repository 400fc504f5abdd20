"""Parses numbers written with either decimal separator and optional thousands separators."""

import re
from decimal import Decimal

import pyarrow as pa

from jjq.columns import compute as pc

_SPACES = " \u00a0\u202f'’"
# These patterns are also evaluated by Arrow's regex engine.
PATTERNS = {
    separator: rf"[-+−]?(?:(?:[0-9]+|[1-9][0-9]{{0,2}}(?:[{group}{_SPACES}][0-9]{{3}})+)"
    rf"(?:[{separator}][0-9]*)?|[{separator}][0-9]+)"
    r"(?:[eE][-+]?[0-9]{1,4})?"
    for separator, group in (".,", ",.")
}
_COMPILED = {separator: re.compile(pattern) for separator, pattern in PATTERNS.items()}
_TO_PLAIN = {separator: str.maketrans(f"{separator}−", ".-", group + _SPACES) for separator, group in (".,", ",.")}
_PLAIN_DIGITS = str.maketrans("０１２３４５６７８９．，－", "0123456789.,-")
_ACCOUNTING_NEGATIVE = re.compile(r"\((.+)\)|(.+)-")
SAFE_DIGITS = 15  # a double preserves this many
PLAIN_NUMBER = r"^-?(0|[1-9][0-9]*)(\.[0-9]+([eE][-+]?[0-9]{1,2})?|[eE][-+][0-9]{1,2})?$"
POINT_OR_THOUSANDS = r"^[-+]?[1-9][0-9]{0,2}\.[0-9]{3}$"


def readings_by_separator(text: str, decimal_separators: str) -> dict[str, str]:
    """Return the possible meanings of a formatted number, as text that `float` accepts, by decimal separator.

    "1,234" gives "1234" for a decimal point, and "1.234" for a decimal comma. Raises ValueError if it is no number.
    """
    if not text.isascii():
        text = text.translate(_PLAIN_DIGITS)
    if text.endswith((")", "-")) and (match := _ACCOUNTING_NEGATIVE.fullmatch(text)):
        text = f"-{match[1] or match[2]}"
    text_by_separator = {
        separator: text.translate(_TO_PLAIN[separator])
        for separator in decimal_separators
        if _COMPILED[separator].fullmatch(text)
    }
    if len(text_by_separator) > 1 and "e" in text.lower():  # scientific notation has no thousands separator
        text_by_separator = {
            separator: reading for separator, reading in text_by_separator.items() if separator in text
        } or text_by_separator
    if not text_by_separator:
        raise ValueError("is not a number")
    return text_by_separator


def fits_double(text: str) -> bool:
    """Return whether a double, printed in its shortest form or with as many digits, gives this number again."""
    value = float(text)
    mantissa, _, exponent = text.partition("e")
    digits = len(mantissa) - mantissa.find(".") - 1
    # Shortcut: print the double in the notation of the text, and compare.
    if text == f"{value:.{digits}{'e' if exponent else 'f'}}":
        return True
    number = Decimal(text)
    return number in (Decimal(repr(value)), Decimal(f"{value:.{len(number.as_tuple().digits)}g}"))


def all_fit_double(texts: pa.Array) -> bool:
    """`fits_double` for an array of plain numbers."""
    reprinted_texts = texts.filter(pc.not_equal(texts.cast(pa.float64()).cast(pa.string()), texts))
    return all(map(fits_double, reprinted_texts.to_pylist()))


def any_match(texts: pa.Array, pattern: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(texts, pattern)).as_py())


def contains(texts: pa.Array, *characters: bytes) -> bool:
    """Search the bytes of all values at once. A slice may also report those of its neighbours."""
    data = bytes(texts.buffers()[2] or b"")
    return any(character in data for character in characters)
