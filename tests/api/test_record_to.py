"""`Record.to` returns the object that was pushed."""

import dataclasses
import enum
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID

import pyarrow as pa
import pydantic
import pytest
from typing_extensions import TypeAliasType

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
