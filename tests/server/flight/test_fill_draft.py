"""The action that gives a draft the unchanged records of its topic."""

import dataclasses

import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.brokers import serving
from tests.support.kept_segments import ROWS, contents, day, load


@pytest.mark.slow
def test_rights_and_bad_parts_are_checked(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic, draft = load(store, 1), store.draft_topic("t", mode="overwrite")
        with store.stage() as stage:
            stage.write(draft, day(1))
            (file,) = stage.finish()
    tokens, whole = TokenFile(tokens_in(tmp_path)), [0, 0, ROWS, 0]
    rights = {"admin": {"admin": ("t",)}, "reader": {"read": ("t",)}, "writer": {"write": ("t",)}}
    secrets = {name: tokens.create(name, **given)[0] for name, given in rights.items()}
    with serving(tmp_path) as broker:

        def fill(token, *parts):
            with jjq.connect(broker.flight, token=secrets[token]) as store:
                store.backend.connection.act("fill_draft", topic_id=draft.id, source_id=topic.id, parts=parts)

        for token in "reader", "writer":
            with pytest.raises(jjq.Forbidden):
                fill(token, whole)
        for part in (
            whole,
            [0, ROWS, ROWS + 1, 0],
            [1, 0, 1, 0],
            [0, -1, 1, 0],
            [0, 5, 1, 0],
            [0, 0],
            [0, 0, "1", 0],
            7,
            "{}",
        ):
            with pytest.raises(jjq.InvalidArgument):
                fill("admin", whole, part)
        with pytest.raises(jjq.StagedFileMissing):
            fill("admin", whole, dataclasses.replace(file, rows=ROWS + 1).to_json())
        fill("admin", file.to_json(), whole)
        with jjq.connect(broker.flight, token=secrets["admin"]) as store:
            assert contents(store, draft.name)["day"].to_pylist() == [1] * ROWS + [0] * ROWS
