"""No push stores a field that a pydantic class excludes from its output, or writes a null in its place."""

import asyncio
import dataclasses
import io

import pandas as pd
import pydantic
import pytest

import jjq


class User(pydantic.BaseModel):
    name: str
    password: str = pydantic.Field("", exclude=True)


@pydantic.dataclasses.dataclass
class Member:
    name: str
    password: str = pydantic.Field("", exclude=True)


class Team(pydantic.BaseModel):
    name: str
    users: list[User]
    lead: Member
    notes: dict[str, object] = {}


ANN = User(name="Ann", password="secret")
BOB = Member(name="Bob", password="secret")
STORED_USER = {"name": str, "password": str}


def produce(store, topic, row):
    with store.producer() as producer:
        producer.push(topic.name, row)


PUSHES = (
    lambda store, topic, row: topic.push(row),
    lambda store, topic, row: topic.push_many([row]),
    lambda store, topic, row: asyncio.run(topic.apush(row)),
    lambda store, topic, row: asyncio.run(topic.apush_many([row])),
    lambda store, topic, row: topic.push_file(io.BytesIO(b"content"), row),
    produce,
)


def rows_of(topic):
    return topic.read().read_all().to_pylist()


def test_excluded_field_gets_no_column(store):
    topic = store.create_topic("t", schema=Team)
    team = Team(name="A", users=[ANN], lead=BOB)
    for push in PUSHES:
        push(store, topic, team)
    expected = {"name": "A", "users": [{"name": "Ann"}], "lead": {"name": "Bob"}, "notes": "{}"}
    assert rows_of(topic) == [expected] * len(PUSHES)
    with store.create_subscriber("t") as subscriber:
        assert subscriber.pop().to(Team) == Team(name="A", users=[User(name="Ann")], lead=Member(name="Bob"))
    for user in (ANN, BOB):
        users = store.create_topic("users", schema=type(user), exist_ok=True)
        users.push(user)
    assert rows_of(users) == [{"name": "Ann"}, {"name": "Bob"}]


def test_existing_column_refuses_the_push(store):
    top = store.create_topic("top", schema=STORED_USER)
    with_json = store.create_topic("json", schema={"name": str, "Password": str, "notes": dict[str, object]})
    nested = store.create_topic("nested", schema={"user": STORED_USER})
    for topic, row in [(top, ANN), (top, BOB), (with_json, ANN), (nested, {"user": ANN}), (nested, {"user": BOB})]:
        for push in (*PUSHES, lambda store, topic, row: store.overwrite_topic(topic.name, [row])):
            with pytest.raises(jjq.SchemaMismatch, match=r"model_dump\(\).*dict\(model\)") as raised:
                push(store, topic, row)
            assert "secret" not in str(raised.value)
        assert rows_of(store.topic(topic.name)) == []
    with pytest.raises(jjq.SchemaMismatch, match="model_dump"):
        nested.push_table(pd.DataFrame({"user": [ANN]}))
    top.push_many([ANN.model_dump(), dict(ANN), dataclasses.asdict(BOB)])
    assert [row["password"] for row in rows_of(top)] == [None, "secret", "secret"]
    nested.push({"user": dict(ANN)})
    assert [row["user"]["password"] for row in rows_of(nested)] == ["secret"]


@pytest.mark.embedded
@pytest.mark.skipif("exclude_if" not in pydantic.fields.FieldInfo.__slots__, reason="needs pydantic 2.12")
def test_exclude_if_refuses_only_a_value_that_could_be_a_secret(store):
    class Note(pydantic.BaseModel):
        text: str = pydantic.Field("none", exclude_if=lambda text: text in ("", "none", "secret"))

    topic = store.create_topic("t", schema=Note)
    topic.push_many([Note(), Note(text=""), Note(text="hello")])
    with pytest.raises(jjq.SchemaMismatch):
        topic.push(Note(text="secret"))
    assert [row["text"] for row in rows_of(topic)] == ["none", "", "hello"]
