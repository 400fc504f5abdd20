"""Generates the Python reference from the docstrings. Run `python -m tests.api.reference` after changing the API."""

import inspect
import re
import textwrap
from annotationlib import Format, get_annotations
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
    "__contains__": "name in {}",
    "__await__": "await {}",
    "__arrow_c_stream__": "pyarrow.table({})",
}
SETTINGS = {jjq.Producer: "store.producer", jjq.PubSub: "store.pubsub"}  # calls that pass `**settings` to a class
LINKS = {
    "`jjq.start`": "[positions](topics.md#positions)",
    "`docs/reference/storage.md`": "the [storage reference](storage.md#statistics)",
}
# Another page has the details of these docstrings. A link takes the place of all but the summary and the errors.
ELSEWHERE = {
    jjq.Store.delete_rows: "See the [guide](../guides/correcting-data.md) and [conditions](corrections.md#conditions).",
    jjq.Store.overwrite_topic: "`key` names a column of record keys. See the "
    "[guide](../guides/correcting-data.md#fix-some-rows) and [rules](corrections.md#overwrites).",
    jjq.Store.restore_topic: "`time` is a [time or end offsets](topics.md#positions), or an earlier `ReadPoint`. "
    "Returns a new handle. See the [rules](versions.md#restores).",
    jjq.Store.create_topic: "See the [settings](topics.md#settings), and the "
    "[forms of a schema](types.md#schemas-in-python). With `exist_ok`, an existing topic is returned if it has the "
    "given partitions, settings and columns.",
    jjq.Topic.push_many: "`atomic=True` covers all partitions, so the push cannot "
    "[fail in part](errors.md#failed-pushes). `delay` is as in `push`.",
    jjq.Topic.push_table: "`key` and `timestamp` name columns. See the [rules](producers.md#rows-and-tables), "
    "[`writer_id` and `batch_id`](../guides/exactly-once.md), and [`merge_schema`](types.md#schema-changes).",
    jjq.Topic.read: "Only `columns` are read. `metadata` adds [metadata columns](topics.md#metadata-columns): by default "
    "none with a schema, and otherwise `_partition`, `_offset`, `_timestamp` and `_key`. `on_data_loss` applies to "
    "[missing or damaged records](consumers.md#missing-or-damaged-records).\n\n"
    "A keyed topic's rows have the column `_deleted`. With `latest_by_key`, the result is instead the "
    "[table](tables.md) as of `end`. `where` [filters](consumers.md#filters) that result, with "
    "[`params`](consumers.md#parameters) for its placeholders. "
    "A [`version`](../guides/time-travel.md) takes the place of `end`.",
    jjq.Channel.run: "`retry_delay`, `time_limit` and `grace` are seconds, and the delay doubles with each attempt up to "
    "ten minutes. See the [guide](../guides/services.md#bill-them-in-a-worker) and [rules](consumers.md#workers).",
    jjq.Store.vacuum: "See [vacuum](what-a-table-keeps.md#vacuum).",
    jjq.Store.erase_replaced: "See [leftover drafts](topics.md#replacing-and-renaming).",
    jjq.Store.export_delta: "`progress` gets the rows done, an estimate of their total and the step. The table remembers "
    "`partition_by`, `metadata` and `grace_hours`. See the [guide](../guides/delta.md).",
    jjq.Topic.trim: "See [positions](topics.md#positions) and the [guide](../guides/operations.md#trim-a-topic).",
    jjq.Store.redact: "See the [guide](../guides/redaction.md) and [rules](../guides/redaction.md#redaction).",
    jjq.Store.alter_pipe: "See the [settings](pipes.md#settings). `schema` declares further columns.",
    jjq.Store.sql: "`params` is a list for the placeholders `?`, or a dict for `$name`. See the [rules](duckdb.md).",
    jjq.Topic.versions: "Without `up_to`, it first [records one](versions.md#versions) for the latest pushes.",
    jjq.Store.create_pipe: "The other arguments are the [pipe's settings](pipes.md#settings).",
    jjq.Topic.change_feed: "See the [guide](../guides/change-feed.md) and [rules](tables.md#change-feeds).",
}
# The page's section on arguments says these once. The page does not show `clock`.
OMITTED = (
    "`timeout` is in seconds: 0 checks once and None waits forever.",
    '(a number, a size such as `"16MB"`, or None for no limit)',
    "`clock` returns microseconds and is for tests.",
)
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
    found = inspect.signature(function, annotation_format=Format.STRING)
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
        summary, _, details = text.partition("\n\n")
        text = "\n\n".join([summary, ELSEWHERE[member], *re.findall(r"Raises\s[^.]*\.", details)])
    for phrase in OMITTED:
        text = re.sub("".join(rf"\s{re.escape(word)}" for word in phrase.split()), "", text)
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
    awaitables = [name for name, each in members(kind) if description(each).startswith("The awaitable form")]
    if awaitables:
        parts.append(f"Awaitable forms: {', '.join(f'`{name}`' for name in awaitables)}.")
    rows = []
    for name, each in members(kind):
        if isinstance(each, property):
            assert description(each), f"{variable}.{name} needs a docstring"
            returns = get_annotations(each.fget, format=Format.STRING)["return"].replace("|", r"\|")
            rows.append(f"| `{variable}.{name}` | `{returns}` | {' '.join(description(each).split())} |")
    if rows:
        parts.append("\n".join(["| Property | Type | Description |", "|---|---|---|", *rows]))
    for name, each in members(kind):
        if not isinstance(each, property) and description(each) != f"The awaitable form of `{name[1:]}`.":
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
