"""Checks a redaction's arguments, runs its steps and describes the copies that it leaves."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from jjq.api.backend import RedactionStep
from jjq.base.checks import check_list, counted, short_repr
from jjq.errors import Hint, InvalidArgument
from jjq.model import Where, check_name
from jjq.reports import Progress


def check_request(name: object, where: object, columns: object) -> tuple[str, Where, list[str] | None]:
    if not isinstance(where, Where):
        raise InvalidArgument(f"where must be SQL text, such as 'user_id = 17', not {type(where).__name__}")
    names = None if columns is None else check_list(columns, str, "columns must be a list of names")
    if names is not None and not (names and all(isinstance(column, str) for column in names)):
        raise InvalidArgument(
            f"columns must be one or more names, not {short_repr(names)}; omit it to erase everything"
        )
    return check_name(name, "topic"), where, names


def run_steps(steps: Iterable[RedactionStep], progress: Progress | None) -> RedactionStep:
    """Runs all steps, and returns the last one with the total counts."""
    totals = RedactionStep()
    for step in steps:
        totals = step.added_to(totals)
        if progress is not None:
            progress(step.done, step.total, counted(totals.records, "record"))
    return totals


def erase_replaced_hint(name: str) -> Hint:
    """The remedy for a redaction that cannot cover the topics that `name` has replaced."""
    advice = "first give up its earlier versions with"
    return Hint(
        f"{advice} store.erase_replaced({name!r})",
        cli=f"{advice} `jjq topic erase-replaced {name}`",
        http=f"{advice} DELETE /api/topics/{name}/replaced",
    )


def describe_copied_records(totals: RedactionStep) -> str:
    """Returns the words that follow the count of the topic's own records, or an empty string."""
    if not totals.copied_records:
        return ""
    return f" and {counted(totals.copied_records, 'record')} of its earlier versions and dead letters"


def describe_copies(copies: Sequence[dict[str, Any]]) -> str:
    """Says where copies of the erased values may remain, and which other effects the redaction has."""
    clauses = []
    # An entry with "records" describes an effect, not a copy.
    locations = ", ".join(_describe_copy(copy) for copy in copies if "records" not in copy)
    if locations:
        clauses.append(f"copies of the values may remain in {locations}")
    clauses.extend(describe_effects(copies))
    return "; ".join(clauses)


def _describe_copy(copy: dict[str, Any]) -> str:
    topic = copy["topic"]
    if copy["kind"] == "replaced":
        return f"the topics that {topic!r} has replaced (`jjq topic erase-replaced {topic}` deletes them)"
    if copy["kind"] == "delta_export":
        return (
            f"the Delta export of {topic!r} at {copy['location']!r} (export it now, and again after its grace period)"
        )
    return f"{topic!r} ({copy['kind'].replace('_', ' ')})"


def describe_effects(copies: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yields a warning for each entry that reports old rows which are current because their changes were erased."""
    for copy in copies:
        if copy["kind"] == "older_values":
            positions = ", ".join(f"{partition}:{offset}" for partition, offset in copy["positions"])
            yield (
                f"an older record becomes current for {counted(copy['records'], 'key')} of {copy['topic']!r} "
                f"(partition:offset {positions}), so if you read the topic by key, redact or delete those keys"
            )
        elif copy["kind"] == "unread_changes":
            yield (
                f"the pipe into {copy['topic']!r} has not read {copy['records']:,} of the records, so that table keeps "
                "the rows that they would delete or replace until you remove those with delete_rows"
            )
