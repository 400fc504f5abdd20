"""For generated classes, `Record.to` returns what was pushed. It raises only where the record cannot determine that."""

import base64
import dataclasses
import enum
import json
import random
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Optional, TypeAliasType
from uuid import UUID

import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, PlainSerializer

import jjq

pytest.importorskip("pydantic", "2.11", "older versions cannot build some of the generated classes")

type Many[T] = list[T]
Colour = enum.Enum("Colour", {"RED": "r", "BLUE": "b"})
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
Words = Annotated[list[str], BeforeValidator(lambda text: text.split(",")), PlainSerializer(",".join)]
URL = pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("https://example.org/ä?q=1")

PLAIN = [
    (int, [0, -7, 2**62]),
    (float, [0.1, float("inf")]),
    (bool, [True, False]),
    (str, ["", " é ", "null"]),
    (bytes, [b"", b"\xff"]),
    (Decimal, [Decimal("1.25")]),
    (datetime, [datetime(2026, 1, 2, tzinfo=UTC)]),
    (UUID, [UUID(int=7)]),
    (Colour, list(Colour)),
    (Literal["a", "b"], ["a", "b"]),
    (Path, [Path("/a/b c"), Path()]),
    (pydantic.HttpUrl, [URL]),
    (frozenset[Path], [frozenset(), frozenset({Path("a"), Path("b")})]),
    (set[int], [{1, 2}]),
]
VALIDATED = [
    (pydantic.Base64Bytes, [base64.b64encode(content) for content in (b"", b"Invoice 12345", b"\xff", b"YQ==")]),
    (pydantic.Base64Str, ["WVE9PQ==", "w6k="]),
    (pydantic.Json[list[int]], ["[]", "[1, 2]"]),
    (pydantic.Json[str], [json.dumps("a"), json.dumps('"a"')]),
    (Annotated[str, AfterValidator(str.lower)], ["Ann"]),
    (Annotated[Cents, PlainSerializer(lambda cents: cents // 100)], [0, 5]),
    (Annotated[Cents, PlainSerializer(lambda cents: cents // 100, when_used="json")], [0, 5]),
    (Annotated[str, PlainSerializer(lambda _: "***")], ["hidden"]),
    (Words, ["a,b"]),
]


class Shape(NamedTuple):
    annotation: Any
    example: Callable[[], Any]  # returns an input for a field of this type


class WithInit(pydantic.BaseModel):
    def __init__(self, **fields):
        super().__init__(**fields)


class Generator(random.Random):
    may_refuse = False

    def shape(self, depth, validates):
        choice = self.randrange(12) if depth else 11
        if choice < 5:
            kind, example = self.shape(depth - 1, validates)
            return [
                Shape(Optional[kind], lambda: self.choice([None, example()])),  # noqa: UP045
                Shape(Many[kind], lambda: [example() for _ in range(self.randrange(3))]),
                Shape(tuple[kind, ...], lambda: (example(), example())),
                Shape(dict[str, kind], lambda: {"k": example()}),
                Shape(TypeAliasType("Alias", kind), example),
            ][choice]
        if choice == 5:
            return self.records(depth - 1, [None])[0]
        if choice == 6:
            tags = self.choice([["a", "b"], ["a", "b"], [None, None]])
            self.may_refuse |= None in tags
            first, second = self.records(depth - 1, tags)
            return Shape(first.annotation | second.annotation, lambda: self.choice([first, second]).example())
        if validates and self.random() < 0.04:
            self.may_refuse = True
            return Shape(Cents, lambda: self.randrange(9))
        kind, examples = self.choice(VALIDATED if validates and self.random() < 0.5 else PLAIN)
        return Shape(kind, lambda: self.choice(examples))

    def records(self, depth, tags):
        """A class for each tag, all with the same fields."""
        base = self.choice(["dataclass", "pydantic dataclass", pydantic.BaseModel, WithInit])
        fields = {f"f{i}": self.shape(depth, base != "dataclass") for i in range(self.randint(1, 4))}
        return [
            self.record(base, fields | ({"kind": Shape(Literal[tag], lambda tag=tag: tag)} if tag else {}))
            for tag in tags
        ]

    def record(self, base, fields):
        if isinstance(base, str):
            kind = type("Data", (), {"__annotations__": {name: shape.annotation for name, shape in fields.items()}})
            kind = (dataclasses.dataclass if base == "dataclass" else pydantic.dataclasses.dataclass)(kind)
            return Shape(kind, lambda: kind(*(shape.example() for shape in fields.values())))
        paths = {name: self.choice([[name], [f"{name}Alias"], [f"{name}List", 0]]) for name in fields}
        declared = {
            name: (shape.annotation, pydantic.Field(None, validation_alias=pydantic.AliasPath(*paths[name])))
            for name, shape in fields.items()
        }
        config = {"extra": self.choice(["ignore", "forbid"]), "strict": self.random() < 0.3}
        kind = pydantic.create_model("Model", __base__=base, __cls_kwargs__=config, **declared)

        def example():
            values = {name: shape.example() for name, shape in fields.items()}
            return kind(**{path[0]: [values[name]] if path[1:] else values[name] for name, path in paths.items()})

        return Shape(kind, example)


def read_back(record, kind):
    """Call `Record.to`, and follow its advice if the record could also have been pushed as a dict."""
    try:
        return record.to(kind)
    except jjq.SchemaMismatch as error:
        if "pushed_as='object' if" not in str(error):
            raise
    return record.to(kind, pushed_as="object")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(25, 500, 25))])
def test_record_becomes_the_pushed_object(tmp_path, first):
    with jjq.open(tmp_path, maintenance=False) as store, store.producer() as producer:
        for seed in range(first, first + 25):
            generator = Generator(seed)
            ((kind, example),) = generator.records(2, [None])
            topic, sent = store.create_topic(f"t{seed}", schema=kind, sync="none"), [example() for _ in range(4)]
            topic.push(sent[0])
            topic.push_many(sent[1:3])
            producer.push(topic.name, sent[3])
            producer.flush()
            for record, expected in zip(topic.records(topic.plan(0, 0, 4)), sent, strict=True):
                try:
                    assert read_back(record, kind) == expected, seed
                except jjq.SchemaMismatch:
                    assert generator.may_refuse, seed
