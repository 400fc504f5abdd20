"""What callers put into dead letters and ask of them: the reason for a failure, and the offsets to revive."""

import traceback
from collections import Counter
from collections.abc import Iterator

from jjq.base.checks import check_list, check_version


def failure_reason(error: BaseException) -> str:
    """Describes a handler's exception. The errors inside a group come first, because a long reason is shortened."""
    if not isinstance(error, BaseExceptionGroup):
        return _format_error(error)
    counts_by_text = Counter(map(_format_error, _errors_in(error)))
    texts = [text if count == 1 else f"{text} ({count:,} times)" for text, count in counts_by_text.items()]
    return f"{'; '.join(texts)}; in {_format_error(error)}"


def _format_error(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error)).strip()


def _errors_in(group: BaseException) -> Iterator[BaseException]:
    pending_errors = [group]
    while pending_errors:
        error = pending_errors.pop()
        if isinstance(error, BaseExceptionGroup):
            pending_errors.extend(reversed(error.exceptions))
        else:
            yield error


def check_dead_letter_offsets(offsets: object) -> list[int]:
    """Returns the distinct offsets in order. Like versions, they may be integers of NumPy or Arrow."""
    values = check_list(offsets, object, "offsets must be a list of offsets in the dead-letter topic")
    return sorted({check_version(value, "a dead letter's offset") for value in values})
