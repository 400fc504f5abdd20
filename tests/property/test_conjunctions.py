"""An AND that tests later terms only on the remaining rows gives the same rows as its terms alone."""

import functools
import itertools
from unittest import mock

import pyarrow as pa
import pyarrow.compute as pc

from jjq.filters.predicates import Column, Compare, IsNull, Junction, OneOf, TextMatch

N, TEXT = Column(("n",), pa.int64()), Column(("s", "text"), pa.string())
ROWS = pa.RecordBatch.from_pylist(
    [{"n": n % 100 if n % 7 else None, "s": {"text": str(n)} if n % 11 else None} for n in range(5003)]
).slice(3)
FEW, NONE, SEARCH = Compare(N, "less", 10), Compare(N, "less", 0), TextMatch(TEXT, "match_substring", b"3")


def test_and_of_three_terms_gives_the_same_rows_in_any_order():
    terms = [
        FEW,
        NONE,
        SEARCH,
        OneOf(N, (1, 3), True),
        Junction(False, (IsNull(TEXT), FEW)),
        Junction(True),
        Junction(False),
    ]
    for chosen in itertools.permutations(terms, 3):
        expected = functools.reduce(pc.and_, (term.mask(ROWS).fill_null(False) for term in chosen))
        assert Junction(True, (chosen[0], Junction(True, chosen[1:]))).mask(ROWS).fill_null(False) == expected


def test_text_is_searched_only_in_the_remaining_rows():
    with mock.patch.object(TextMatch, "mask", autospec=True, side_effect=TextMatch.mask) as search:
        Junction(True, (SEARCH, FEW)).mask(ROWS)
        Junction(True, (SEARCH, NONE)).mask(ROWS)
    assert [len(call.args[1]) for call in search.call_args_list] == [FEW.mask(ROWS).true_count]
