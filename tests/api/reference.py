"""Generates the Python reference from the docstrings. Run `python -m tests.api.reference` after changing the API."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jjq

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "python-api.md"
BEGIN = "<!-- Generated from the docstrings by `python -m tests.api.reference`; edit those instead. -->\n"
END = "<!-- End of the generated part. -->\n"
# Each class with the variable name that the page uses for it.
CLASSES = {
    jjq.Store: "store",
    jjq.Topic: "topic",
    jjq.Producer: "producer",
    jjq.PushFuture: "future",
    jjq.Subscriber: "subscriber",
    jjq.Channel: "channel",
    jjq.Delivery: "delivery",
    jjq.PubSub: "subscription",
    jjq.Stage: "stage",
}
PROTOCOLS = {
    "__iter__": "for item in {}",
    "__aiter__": "async for item in {}",
    "__await__": "await {}",
    "__arrow_c_stream__": "pyarrow.table({})",
}
SETTINGS = {jjq.Producer: "store.producer", jjq.PubSub: "store.pubsub"}  # calls that pass `**settings` to a class
LINKS = {
    "`jjq.start`": "[positions](topics.md#positions)",
    "`jjq.TopicConfig`": "[`jjq.TopicConfig`](topics.md#settings)",
    "`docs/reference/storage.md`": "the [storage reference](storage.md#statistics)",
}
# Another page repeats the middle paragraphs of these docstrings, so a link takes their place.
ELSEWHERE = {
    jjq.Store.create_pipe: "The other arguments are the [pipe's settings](pipes.md#settings).",
    jjq.Topic.change_feed: "See the [rows](../guides/change-feed.md#read-the-feed) and [rules](tables.md#change-feeds).",
}
WIDTH = 120
HEADING_WIDTH = 64  # a signature up to this length is its own heading


def members(kind: type) -> Iterator[tuple[str, Any]]:
    """The public methods and properties, in source order."""
    names = dict.fromkeys(name for each in kind.__mro__ for name in vars(each))
    for name in names:
        member = getattr(kind, name)
        public = name in PROTOCOLS or not (name.startswith("_") or name in getattr(kind, "_internal", ()))
        if public and (inspect.isfunction(member) or isinstance(member, property)):
            yield name, member


def signature(name: str, function: Any, returns: str | None = None) -> str:
    """Formats a call without parameter types or test-only parameters."""
    found = inspect.signature(function)
    kept = [
        each.replace(annotation=inspect.Parameter.empty)
        for each in found.parameters.values()
        if each.name not in ("self", "clock", "store")
    ]
    call = f"{name}{found.replace(parameters=kept, return_annotation=inspect.Signature.empty)}"
    returns = returns or str(found.return_annotation)
    line = call if returns in ("None", "Any") else f"{call} -> {returns}"
    return f"```text\n{textwrap.fill(line, WIDTH, subsequent_indent='    ', break_long_words=False)}\n```"


def description(member: Any) -> str:
    text = inspect.getdoc(member) or ""
    if member in ELSEWHERE:
        first, *_, last = text.split("\n\n")
        text = "\n\n".join([first, ELSEWHERE[member], last])
    for old, new in LINKS.items():
        text = text.replace(old, new)
    return "\n\n".join(
        textwrap.fill(each, WIDTH, break_long_words=False, break_on_hyphens=False) for each in text.split("\n\n")
    )


def call(name: str, function: Any) -> list[str]:
    assert description(function), f"{name} needs a docstring"
    owner, _, method = name.partition(".")
    if method in PROTOCOLS:
        return [f"### `{PROTOCOLS[method].format(owner)}`", description(function)]
    block = signature(name, function)
    _, line, *rest = block.splitlines()
    if len(rest) == 1 and len(line) <= HEADING_WIDTH:
        return [f"### `{line}`", description(function)]
    return [f"### `{name}`", block, description(function)]


def section(kind: type, variable: str) -> list[str]:
    parts = [f"## {kind.__name__}", description(kind)]
    if kind in SETTINGS:
        parts.append(signature(SETTINGS[kind], kind.__init__, kind.__name__))
    rows = []
    for name, each in members(kind):
        if isinstance(each, property):
            assert description(each), f"{variable}.{name} needs a docstring"
            returns = inspect.signature(each.fget).return_annotation.replace("|", r"\|")
            rows.append(f"| `{variable}.{name}` | `{returns}` | {' '.join(description(each).split())} |")
    if rows:
        parts.append("\n".join(["| Property | Type | Description |", "|---|---|---|", *rows]))
    for name, each in members(kind):
        if not isinstance(each, property):
            parts += call(f"{variable}.{name}", each)
    return parts


def render() -> str:
    """The page with its generated part replaced."""
    before, _, after = re.split(f"{re.escape(BEGIN)}(.*){re.escape(END)}", PAGE.read_text("utf-8"), flags=re.DOTALL)
    parts = ["## Opening a store", *call("jjq.open", jjq.open), *call("jjq.connect", jjq.connect)]
    for kind, variable in CLASSES.items():
        parts += section(kind, variable)
    return before + "\n\n".join([BEGIN.rstrip(), *parts, END]) + after


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
