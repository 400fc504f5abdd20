"""Control characters from data are escaped before they reach a terminal."""

import io
import sys

import pyarrow as pa
import pytest

from jjq.cli import main

CONTROLS = "\x1b[2J\x9b\x07\x7f\u202e"


class Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    "command",
    [
        "tail plain",
        "tail plain --json",
        "pop reader",
        "tail typed",
        "tail typed -o table",
        "tail typed --columns missing",
        "topic describe typed",
        "topic describe typed --json",
        "export typed --format csv --raw",
        "export plain",
        "push typed in.csv",
        "push plain in.csv",
        "push new in.csv --create",
        "topic create new --schema-from in.csv",
    ],
)
def test_output_is_escaped(store, tmp_path, monkeypatch, command) -> None:
    store.create_topic("plain").push(CONTROLS.encode(), key=CONTROLS)
    store.create_subscriber("plain", name="reader").close()
    store.create_topic("typed", schema=pa.schema({CONTROLS: pa.int8()})).push({CONTROLS: 1})
    (tmp_path / "in.csv").write_text(f"{CONTROLS}\n{CONTROLS}\n", encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    with io.TextIOWrapper(Terminal(), encoding="utf-8", write_through=True) as screen, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", screen)
        patch.setattr(sys, "stderr", screen)
        main([*command.split(), "--store", str(store.path)])
        shown = screen.buffer.getvalue().decode()
    assert "[2J" in shown
    assert [each for each in (CONTROLS[:4], *CONTROLS[4:]) if each in shown] == []


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "command", [["sql", "FROM t"], ["tail", "t", "--start=earliest", "-o", "table"], ["topic", "describe", "t"]]
)
def test_names_and_values_are_not_read_as_markup(store, monkeypatch, command) -> None:
    row = {"weight [kg]": "[bold]a", "strokes [/min]": "[/b]", ":smile:": ":cat:"}
    store.create_topic("t", schema=dict.fromkeys(row, str)).push(row)
    with io.TextIOWrapper(Terminal(), encoding="utf-8", write_through=True) as screen, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", screen)
        assert main([*command, "--store", str(store.path)]) == 0
        shown = screen.buffer.getvalue().decode()
    assert [
        text for text in [*row, *(() if "describe" in command else row.values())] if text not in shown.lower()
    ] == []
