"""Tells Windows-1252 from other legacy encodings."""

import codecs
import re
import unicodedata
from collections import Counter

# Rare in Windows-1252: unassigned bytes, long runs of accented letters, UTF-8 sequences, and symbols or the capitals
# Š, Œ and Ž inside words.
_NOT_WESTERN = re.compile(
    rb"[\x81\x8d\x8f\x90\x9d]|[\x83\x86-\x8c\x98\x9a-\x9f\xa2-\xaa\xb1-\xba\xc0-\xff]{4}|[\xc2\xc3][\x80-\xbf]"
    rb"|[A-Za-z][\x82-\x84\x86-\x89\x9f\xa1-\xa8\xb1\xb3\xb6\xb9\xbe\xbf][a-z]|[a-z][\x8a\x8c\x8e][a-z]"
)
# The accented letters of each language that a Latin encoding serves. The first encoding wins a tie.
# They decide between encodings that chardet scores almost equally.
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
_MIN_RELATIVE_SCORE = 0.6  # of Windows-1252, against the best guess
_QUOTES = "«»".encode("cp1252")  # common in Western text, but letters in other encodings
_SAMPLE_BYTES = 1 << 16


def non_ascii_words(data: bytes, pattern: bytes = rb"[A-Za-z\x80-\xff]+") -> bytes:
    return b" ".join(word for word in dict.fromkeys(re.findall(pattern, data)) if not word.isascii())


def detect_other_encoding(data: bytes) -> str | None:
    """Return the likely encoding of some text, or None if it can be read as Windows-1252."""
    words = non_ascii_words(data)
    sample = words[:_SAMPLE_BYTES]
    is_odd = _NOT_WESTERN.search(words)
    accents = bytes(byte for byte in sample if byte >= 0xC0)
    if len(accents) < _MIN_ACCENTS and not is_odd:
        return None
    is_mostly_ascii = sum(byte >= 0x80 and byte not in _QUOTES for byte in sample) < len(sample) / 3
    # The second byte of a Chinese or Japanese character can be ASCII punctuation.
    guesses = _score_encodings(sample if is_mostly_ascii else non_ascii_words(data, rb"[\x40-\xff]+")[:_SAMPLE_BYTES])
    if is_mostly_ascii and not is_odd:
        guesses = {name: score for name, score in guesses.items() if _is_latin(accents, name)} or guesses

    def score_of(encoding: str) -> float:
        # Encodings that decode the accented letters identically share their best score.
        text = accents.decode(encoding, "replace")
        return max((score for name, score in guesses.items() if accents.decode(name, "replace") == text), default=0)

    best_encoding = next(iter(guesses), "cp1252")
    if is_odd or score_of("cp1252") < _MIN_RELATIVE_SCORE * score_of(best_encoding):
        return best_encoding
    # chardet scores Latin encodings almost equally, so also check which language's alphabet fits the letters.
    latin_encoding = _choose_by_alphabet(sample, len(accents))
    pairs = zip(accents.decode("cp1252"), accents.decode(latin_encoding, "replace"), strict=True)
    disputed_letters = [letter.lower() for letter, latin_letter in pairs if letter != latin_letter]
    # Names from several Western countries can fit one other alphabet by chance.
    is_mixture = set(disputed_letters) <= set("ãåæèêëìïñòøù") and len(disputed_letters) < len(accents) / 2
    return None if is_mixture or score_of(latin_encoding) < score_of("cp1252") else latin_encoding


def _choose_by_alphabet(sample: bytes, accent_count: int) -> str:
    """The encoding in which nearly all accented letters belong to one language, or else Windows-1252."""
    counts = Counter(sample.translate(None, _QUOTES))
    matches = {encoding: _count_alphabet_letters(counts, encoding) for encoding in _ALPHABETS}
    best_encoding = max(matches, key=matches.__getitem__)
    return best_encoding if matches[best_encoding] >= _MIN_SHARE * accent_count else "cp1252"


def _count_alphabet_letters(counts: Counter[int], encoding: str) -> int:
    """Count the bytes that are letters of the encoding's best fitting alphabet."""
    alphabets = ((alphabet + alphabet.upper()).encode(encoding) for alphabet in _ALPHABETS[encoding].split())
    return max(sum(counts[byte] for byte in set(alphabet)) for alphabet in alphabets)


def _is_latin(accents: bytes, encoding: str) -> bool:
    return any(unicodedata.name(char, "").startswith("LATIN") for char in set(accents.decode(encoding, "replace")))


def _score_encodings(sample: bytes) -> dict[str, float]:
    """The scores of the encodings that can decode the sample, best first."""
    import chardet

    scores: dict[str, float] = {}
    for guess in chardet.detect_all(sample, ignore_threshold=True):
        try:
            codec = codecs.lookup(guess["encoding"] or "ascii")
            # Decode incrementally, because the sample may end inside a character.
            codec.incrementaldecoder().decode(sample)
        except (LookupError, UnicodeError):
            continue
        scores.setdefault(codec.name, guess["confidence"])
    return scores
