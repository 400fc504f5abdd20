"""A copied argument converts as its original does, and shares nothing that its caller can change."""

import collections
import copy
import dataclasses
import random
import types

import numpy as np
import pyarrow as pa
import pydantic
import pytest

import jjq
from jjq.columns.copying import copy_row, copy_rows, copy_value
from jjq.columns.json_fields import json_field
from jjq.columns.rows import rows_to_columns

Pair = collections.namedtuple("Pair", "items")


@dataclasses.dataclass(slots=True)
class Slotted:
    items: list


class Model(pydantic.BaseModel):
    items: list


class SparkRow(tuple):  # noqa: SLOT001 - Spark keeps the names in each row
    @classmethod
    def of(cls, items):
        row = cls([items])
        row.__fields__ = ["items"]
        return row


CONTAINERS = [
    lambda items: items,
    lambda items: {"items": items},
    lambda items: collections.OrderedDict(items=items),
    lambda items: types.MappingProxyType({"items": items}),
    lambda items: (items,),
    lambda items: [items],
    lambda items: Model.model_construct(items=items),
    Pair,
    Slotted,
    SparkRow.of,
]
INTEGERS = pa.list_(pa.int64())
FIELDS = [
    json_field("value"),
    pa.field("value", INTEGERS),
    pa.field("value", pa.list_(INTEGERS)),
    pa.field("value", pa.struct({"items": INTEGERS})),
    pa.field("value", pa.map_(pa.string(), INTEGERS)),
]


def converted(row, field):
    try:
        return rows_to_columns([row], pa.schema([field]))[0].to_pylist()
    except jjq.InvalidArgument as error:
        return type(error)


@pytest.mark.parametrize("field", FIELDS, ids=lambda field: str(field.type))
def test_copy_converts_as_its_original_did(field):
    chance = random.Random(0)
    for container in CONTAINERS:
        for kind in (list, np.array, collections.deque):
            items = kind(chance.sample(range(100), 3))
            row = {"value": container(items)}
            expected = converted(row, field)
            copied_row = copy_row(row)
            items[0] = -1
            assert converted(copied_row, field) == expected, row


def test_rows_of_any_class_are_copied():
    items = [1]
    rows = [container(items) for container in (Pair, Slotted, SparkRow.of)]
    copied_rows = copy_rows(rows)
    items.append(2)
    assert copied_rows == [{"items": [1]}] * 3


def test_values_that_cannot_be_copied_are_left_for_the_call():
    loop = []
    loop.append(loop)
    released = memoryview(b"a")
    released.release()
    for value in (loop, released, iter([1]), copy):
        assert copy_value(value) is value
