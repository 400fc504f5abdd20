"""Tells Windows-1252 from other legacy encodings."""

import re
from collections import Counter

# Rare in Windows-1252: unassigned bytes, long runs of accented letters, symbols inside words and UTF-8 sequences.
_NOT_WESTERN = re.compile(
    rb"[\x81\x8d\x8f\x90\x9d]|[\x83\x86-\x8c\x98\x9a-\x9f\xa2-\xaa\xb1-\xba\xc0-\xff]{4}|[\xc2\xc3][\x80-\xbf]"
    rb"|[A-Za-z][\x82-\x84\x86-\x89\x9f\xa1-\xa8\xb1\xb3\xb6\xb9\xbe\xbf][a-z]"
)
# The accented letters of each language that a Latin encoding serves. The first encoding wins a tie.
# charset-normalizer often confuses these encodings, and chardet 7 conflicts with requests 2.32.
_ALPHABETS = {
    "cp1252": "àâæçéèêëîïôœùûüÿ äöüßé áéíñóúü áâãàçéêíóôõúü àèéìòóù àçèéíïòóúü åæøéèòôóü åäöéüšž áðéíóúýþæöø äöõüšž "
    "áéèëíïóöúü",
    "cp1250": "áčďéěíňóřšťúůýž áäčďéíĺľňóôŕšťúýž ąćęłńóśźż áéíóöőúüű čćđšž ăâîşţ",
    "iso8859-2": "áčďéěíňóřšťúůýž áäčďéíĺľňóôŕšťúýž ąćęłńóśźż čćđšž",
    "cp1254": "çğıİöşüâîû",
    "cp1257": "ąčęėįšųūž āčēģīķļņšūž",
}
_MIN_ACCENTS = 12  # fewer accented letters fit too many alphabets
_MIN_SHARE = 0.9  # of the accented letters that one alphabet must have


def other_than_western(sample: bytes) -> str | None:
    """Return the likely encoding of some words, or None if they can be read as Windows-1252."""
    counts = Counter(byte for byte in sample if byte >= 0x80)
    accents = bytes(byte for byte in sample if byte >= 0xC0)
    matches = {encoding: _best_match(counts, encoding) for encoding in _ALPHABETS}
    best = max(matches, key=matches.__getitem__)
    is_other_latin = best != "cp1252" and matches[best] >= _MIN_SHARE * len(accents)
    if _NOT_WESTERN.search(sample):
        return best if is_other_latin else _detect(sample)
    if is_other_latin and len(accents) >= _MIN_ACCENTS and accents.decode(best, "replace") != accents.decode("cp1252"):
        return best
    return None


def _best_match(counts: Counter[int], encoding: str) -> int:
    """Count the bytes that are letters of the encoding's best fitting alphabet."""
    alphabets = ((each + each.upper()).encode(encoding) for each in _ALPHABETS[encoding].split())
    return max(sum(counts[byte] for byte in set(each)) for each in alphabets)


def _detect(sample: bytes) -> str:
    import charset_normalizer

    found = charset_normalizer.from_bytes(sample[: 1 << 16]).best()
    return "cp1252" if found is None else found.encoding
