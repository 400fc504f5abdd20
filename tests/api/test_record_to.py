"""`Record.to` returns the object that was pushed."""

import contextlib
import dataclasses
import enum
import html
import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, ReadOnly, TypeAliasType, TypedDict
from uuid import UUID

import pyarrow as pa
import pydantic
import pytest

import jjq

Code = NewType("Code", UUID)


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Point(NamedTuple):
    x: float
    y: float = 1.0


class Note(TypedDict):
    size: Size
    text: NotRequired[str]


@dataclasses.dataclass(frozen=True)
class Item:
    code: Code
    labels: dict[str, list[Size]]


@dataclasses.dataclass
class Job:
    id: Annotated[int, pa.int32()]
    items: list[Item]
    by_size: dict[Size, Point]
    tags: set[str]
    pair: tuple[int, int]
    kind: Literal[Size.LARGE]
    note: Note
    at: datetime
    wait: timedelta
    price: Decimal
    parent: Item | None = Item(Code(UUID(int=1)), {})
    runs: int = dataclasses.field(default=0, init=False)


class Address(pydantic.BaseModel):
    zip_code: str = pydantic.Field("none", alias="zipCode")


class User(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True, extra="forbid")

    user_id: int = pydantic.Field(0, alias="userId", ge=0)
    homes: dict[str, Address] = {}
    size: Size = Size.SMALL


def record(value):
    return jjq.Record("jobs", 0, 7, 0, None, None, value)


def job():
    item, at = Item(Code(UUID(int=7)), {"a": [Size.SMALL], "b": []}), datetime(2026, 1, 2, tzinfo=UTC)
    points, note = {Size.LARGE: Point(2, 3)}, {"size": Size.SMALL}
    found = Job(1, [item], points, {"x"}, (1, 2), Size.LARGE, note, at, timedelta(3), Decimal("1.25"), None)
    found.runs = 2
    return found


@pytest.mark.parametrize(
    "sent", [job(), User(userId=5, homes={"main": Address(zipCode="0150")}, size=Size.LARGE), User(), Point(1, 2)]
)
def test_pushed_object_is_rebuilt(tmp_path, sent):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("jobs", schema=type(sent), sync="none").push(sent)
        got = store.create_subscriber("jobs").pop().to(type(sent))
    assert (got, type(got)) == (sent, type(sent))


class Fixed(TypedDict):
    id: ReadOnly[int]
    extra: ReadOnly[NotRequired[dict[str, Any]]]


@dataclasses.dataclass(frozen=True)
class Frozen:
    counts: frozendict[str, int]
    extra: frozendict[str, Any]


@pytest.mark.parametrize(
    ("kind", "sent"), [(Fixed, Fixed(id=1, extra={"a": [1]})), (Frozen, Frozen(frozendict(a=1), frozendict(b=[2])))]
)
def test_immutable_fields_are_rebuilt(tmp_path, kind, sent):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("jobs", schema=kind, sync="none").push(sent)
        received = store.create_subscriber("jobs").pop().to(kind)
    assert repr(received) == repr(sent)  # a frozendict equals a dict


def test_constructor_may_name_a_type_that_only_type_checkers_import():
    class Account(pydantic.BaseModel):
        id: int

        def __init__(self, session: Session | None = None, **fields):  # noqa: F821
            super().__init__(**fields)

    assert record({"id": 5}).to(Account) == Account(id=5)


def test_columns_may_be_named_by_alias_or_in_another_case():
    assert record({"userId": 5}).to(User).user_id == record({"USER_ID": 5}).to(User).user_id == 5


def test_classes_and_records_of_different_deployments_fit():
    assert record({"x": 2.0, "z": 9.0}).to(Point) == record({"x": 2.0, "y": None}).to(Point) == Point(2.0, 1.0)
    assert record({"user_id": 5, "size": None, "_deleted": False}).to(User) == User(userId=5)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (b"{}", Point),
        ({"y": 1.0}, Point),
        ({"x": 1.0, "_deleted": True}, Point),
        ({"size": "huge"}, Note),
        ({"user_id": -1}, User),
        ({"code": None, "labels": [("a", []), ("a", [])]}, Item),
    ],
)
def test_record_that_does_not_fit_is_refused(value, kind):
    with pytest.raises(jjq.SchemaMismatch, match="0:7"):
        record(value).to(kind)


@pytest.mark.parametrize("kind", [dict, Point(1, 2), None])
def test_other_types_are_refused(kind):
    with pytest.raises(jjq.InvalidArgument):
        record({"x": 1.0}).to(kind)


def test_root_models_are_rebuilt(tmp_path):
    class Stock(pydantic.BaseModel):
        counts: pydantic.RootModel[dict[str, int]]

    sent = Stock(counts={"a": 1})
    with jjq.open(tmp_path) as store:
        store.create_topic("t", schema=Stock).push(sent)
        assert store.channel("t", "c", create=True).receive()[0].record.to(Stock) == sent


def test_maps_under_an_untyped_field_are_dicts(tmp_path):
    @dataclasses.dataclass
    class Untyped:
        anything: Any
        nested: dict[str, Any]
        items: list

    counts = pa.map_(pa.string(), pa.int64())
    schema = pa.schema({"anything": counts, "nested": pa.map_(pa.string(), counts), "items": pa.list_(counts)})
    pushed = Untyped({"a": 1}, {"b": {"c": 2}}, [{"d": 3}])
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t", schema=schema).push(dataclasses.asdict(pushed))
        assert store.create_subscriber("t", "s").pop().to(Untyped) == pushed


def test_maps_under_type_aliases_and_in_extra_fields_are_dicts(tmp_path):
    aliased = dataclasses.make_dataclass("Aliased", [("counts", TypeAliasType("Counts", dict[str, int]))])

    class Open(pydantic.BaseModel, extra="allow"):
        pass

    class Json(pydantic.BaseModel):
        counts: pydantic.JsonValue

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t", schema={"counts": dict[str, int]}).push({"counts": {"a": 1}})
        record = store.create_subscriber("t", "s").pop()
    assert [record.to(kind).counts for kind in (aliased, Open)] == [{"a": 1}] * 2
    assert record.to(Json).counts == {"a": 1}


@dataclasses.dataclass
class Charge:
    cents: int
    kind: Literal["charge"] = "charge"


@dataclasses.dataclass
class Refund:
    kind: Literal["refund"]
    cents: int


def model(annotation, default=..., **options):
    return pydantic.create_model("Model", x=(annotation, default), **options)


def holder(annotation):
    return dataclasses.make_dataclass("Holder", [("x", annotation)])


@pytest.fixture
def round_trip(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:

        def run(sent, pushed_as=None):
            topic = store.create_topic(f"t{len(store.topics())}", schema=type(sent), sync="none")
            topic.push(sent)
            return store.create_subscriber(topic.name).pop().to(type(sent), pushed_as=pushed_as)

        yield run


@pytest.mark.parametrize("wrap", [model, holder])
def test_tag_chooses_the_member_of_a_union(round_trip, wrap):
    sent = wrap(list[Charge | Refund])(x=[Refund("refund", 5), Charge(1)])
    assert round_trip(sent) == sent
    for kind in Charge, Charge | Refund:
        with pytest.raises(jjq.SchemaMismatch):
            record({"x": {"cents": 5, "kind": "gift"}}).to(wrap(kind))


@pytest.mark.parametrize("wrap", [model, holder])
def test_ambiguous_union_is_refused(wrap):
    for kind, value in (holder(int) | holder(int), {"x": 1}), (model(int) | model(int), {"x": 1}), (Size | str, "s"):
        with pytest.raises(jjq.SchemaMismatch):
            record({"x": value}).to(wrap(kind))


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Literal["a"] | str, "a", "a"),
        (UUID | str, "a", "a"),
        (int | UUID, str(UUID(int=1)), UUID(int=1)),
        (str | list[Point] | Point, {"x": 1.0}, Point(1.0)),
        (Charge | Point, {"cents": None, "kind": None, "x": 1.0, "y": 2.0}, Point(1.0, 2.0)),
        (Charge | Refund, {"cents": 1, "kind": "refund", "added": 2}, Refund("refund", 1)),
    ],
)
def test_union_takes_the_only_member_that_fits(kind, value, expected):
    assert record({"x": value}).to(holder(kind)).x == expected


def test_discriminator_function_chooses_the_member(round_trip):
    low, high = model(int), model(int)
    choose = pydantic.Discriminator(lambda value: "low" if dict(value)["x"] < 5 else "high")
    union = Annotated[low, pydantic.Tag("low")] | Annotated[high, pydantic.Tag("high")]
    for kind in model(Annotated[union, choose]), model(union, pydantic.Field(discriminator=choose)):
        assert round_trip(kind(x=high(x=9))).x == high(x=9)


def test_converting_validator_is_refused_until_a_serializer_undoes_it(round_trip):
    class Payment(pydantic.BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]

    class Reversible(Payment):
        @pydantic.field_serializer("cents")
        def to_euros(self, cents):
            return cents // 100

    class Whole(Payment):
        @pydantic.model_serializer
        def to_text(self):
            return str(self.cents // 100)

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_text(cls, value):
            return {"cents": value} if isinstance(value, str) else value

    with pytest.raises(jjq.SchemaMismatch):
        round_trip(Payment(cents=5))
    assert round_trip(Reversible(cents=5), "object").cents == round_trip(Whole(cents=5), "object").cents == 500


def test_post_init_that_modifies_a_field_again_is_refused(round_trip):
    @dataclasses.dataclass
    class Trail:
        steps: list[str]

        def __post_init__(self):
            self.steps.append("created")

    with pytest.raises(jjq.SchemaMismatch):
        round_trip(Trail([]))


def test_validators_still_parse_and_normalise_pushed_dicts():
    class Signup(pydantic.BaseModel, str_strip_whitespace=True):
        name: str
        plan: Annotated[Literal["free"], pydantic.BeforeValidator(str.lower)]
        tags: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
        details: pydantic.Json
        photo: pydantic.Base64Bytes
        at: datetime

    row = {"name": " Ann ", "plan": "FREE", "tags": "a,b", "details": "[1]", "photo": "YQ==", "at": "2026-01-02T00:00Z"}
    assert record(row).to(Signup) == record(row | {"photo": b"a"}).to(Signup) == Signup(**row)


def test_init_gets_fields_under_the_names_that_it_takes():
    class Named(User):
        def __init__(self, user_id):
            super().__init__(userId=user_id)

    class Dropping(User):
        def __init__(self, **_):
            super().__init__()

    assert record({"user_id": 7}).to(Named).user_id == 7
    with pytest.raises(jjq.SchemaMismatch):
        record({"user_id": 7}).to(Dropping)


def test_null_column_does_not_hide_a_former_name():
    field = pydantic.Field(1, validation_alias=pydantic.AliasChoices("x", "old"))
    kind = model(int, field, __config__={"extra": "forbid"})
    rows = [{"old": 7, "x": None}, {"old": None, "x": 8}, {"old": None, "x": None, "removed": None}]
    assert [record(row).to(kind).x for row in rows] == [7, 8, 1]


def test_null_field_does_not_take_the_field_that_its_alias_names(round_trip):
    kind = model(int | None, pydantic.Field(alias="y"), y=(int, pydantic.Field(alias="z")))
    assert round_trip(kind(y=None, z=3)).x is None


@pytest.mark.parametrize(
    ("kind", "advice", "followed"),
    [
        (Any, "dict[str, Any]", model(dict[str, Any])(x={"a": ["b"]})),
        (pydantic.JsonValue, "json.dumps", model(str)(x=json.dumps({"a": [1]}))),
        (pydantic.SecretStr, "get_secret_value", model(str)(x=pydantic.SecretStr("a").get_secret_value())),
        (Charge | Point, "| None", model(Charge | None, None, y=(Point | None, None))(y=Point(1))),
    ],
)
def test_type_without_a_column_gets_advice_that_works(round_trip, kind, advice, followed):
    with pytest.raises(jjq.SchemaMismatch) as caught:
        round_trip(model(kind).model_construct())
    assert advice in str(caught.value)
    assert round_trip(followed) == followed


def validated(kind, function):
    return model(Annotated[kind, pydantic.AfterValidator(function)])


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (validated(int, lambda value: value // 100), 500),
        (validated(int, lambda value: value // 100), -500),
        (validated(float, lambda value: round(value / 1000, 2)), 500.0),
    ],
)
def test_division_that_ends_at_a_constant_is_refused(round_trip, kind, given):
    with pytest.raises(jjq.SchemaMismatch):
        round_trip(kind(x=given))


@pytest.mark.parametrize("normalize", [lambda value: round(value, 2), lambda value: max(value, 0.0)])
def test_pushed_number_can_be_normalised_to_zero(normalize):
    assert record({"x": -0.001}).to(validated(float, normalize)).x == 0


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (validated(int, lambda value: value * 100), 5),
        (validated(int, lambda value: value // 100), 500),
        (validated(str, html.unescape), "&amp;lt;"),
        (model(pydantic.Base64Str), "YUdWc2JHOD0="),
        (model(pydantic.Json), '"1"'),
    ],
)
def test_pushed_as_decides_whether_values_are_converted(kind, given, caplog):
    expected = kind(x=given)
    assert record({"x": {"x": given}}).to(holder(kind), pushed_as="dict").x == expected
    with contextlib.suppress(jjq.SchemaMismatch):
        assert record({"x": expected.x}).to(kind, pushed_as="object") == expected
    assert not caplog.records
    with pytest.raises(jjq.InvalidArgument):
        record({"x": given}).to(kind, pushed_as=dict)


def test_normalization_is_logged_once(caplog):
    kind = validated(str, html.unescape)
    assert [record({"x": "&lt;"}).to(kind).x for _ in range(2)] == ["<"] * 2
    assert [entry.levelname for entry in caplog.records] == ["WARNING"]


@pytest.mark.parametrize(
    ("union", "value"), [(UUID | str, UUID(int=1)), (str | Path, "a//b/"), (tuple[int, ...] | list[int], (1, 2))]
)
def test_union_of_two_forms_of_one_value_takes_the_first(round_trip, union, value, caplog):
    kind = holder(union)
    assert round_trip(kind(value)).x == value
    assert [entry.levelname for entry in caplog.records] == ["WARNING"]
    with pytest.raises(jjq.SchemaMismatch):
        record({"x": list(value) if isinstance(value, tuple) else str(value)}).to(kind, pushed_as="object")


def test_value_that_may_be_converted_already_needs_pushed_as():
    kind, stored = model(pydantic.Base64Str), record({"x": "aGVsbG8="})
    with pytest.raises(jjq.SchemaMismatch):
        stored.to(kind)
    assert stored.to(kind, pushed_as="object").x == "aGVsbG8="
    assert stored.to(kind, pushed_as="dict").x == "hello"


@pytest.mark.parametrize("hint", [pydantic.Base64Bytes, pydantic.Base64UrlBytes, pydantic.Base64Bytes | None])
def test_binary_content_of_a_base64_field_needs_no_pushed_as(hint):
    content = b"\xffaGVsbG8="  # pydantic would skip the first byte, and decode the rest
    assert record({"x": content}).to(model(hint)).x == content
    assert record({"x": [content]}).to(model(list[hint])).x == [content]


@pytest.mark.parametrize(
    ("annotation", "stored", "expected", "warnings"),
    [
        (pydantic.Json, "1", 1, 1),
        (pydantic.Json[Any], "true", True, 1),
        (list[pydantic.Json] | None, ["1"], [1], 1),
        (pydantic.Json[int], "1", 1, 0),
        (pydantic.Json[str], "1", "1", 0),
    ],
)
def test_json_text_that_could_be_the_value_itself_is_logged(annotation, stored, expected, warnings, caplog):
    kind = model(annotation)
    assert [record({"x": stored}).to(kind).x for _ in range(2)] == [expected] * 2
    assert len(caplog.records) == warnings
    if warnings:
        assert record({"x": stored}).to(kind, pushed_as="object").x == stored


@pytest.mark.parametrize(("annotation", "default"), [(int | None, 5), (int, None)])
def test_pushed_none_comes_back(round_trip, annotation, default):
    plain = dataclasses.make_dataclass("Plain", [("x", annotation, default)])
    assert round_trip(holder(plain)(plain(None))).x.x is None
    assert round_trip(plain(None)).x is None
    assert round_trip(model(annotation, default).model_construct(x=None)).x is None


def test_none_that_would_come_back_as_a_default_is_refused(tmp_path):
    plain = dataclasses.make_dataclass("Plain", [("x", int, 5)])
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", schema={"x": int, "inner": plain})
        for row in (plain(None), {"inner": plain(None)}, model(int, 5).model_construct(x=None)):
            with pytest.raises(jjq.SchemaMismatch):
                topic.push(row)
        assert topic.offsets()[0].end == 0


@pytest.mark.parametrize("shape", ["{}", "list<{}>", "map<string,{}>", "struct<inner:{}>"])
def test_existing_struct_in_another_order_is_logged(tmp_path, shape, caplog):
    with jjq.open(tmp_path, maintenance=False) as store:
        for fields, warnings in [("x:int64,y:int64", 0)] * 2 + [("y:int64", 0), ("y:int64,x:int64", 1)]:
            store.create_topic("t", schema={"at": shape.format(f"struct<{fields}>")}, exist_ok=True)
            assert len(caplog.records) == warnings
