"""The advice for a correction or restore that needs lost records."""

import contextlib
from collections.abc import Iterator

from jjq.errors import DataLoss, Hint

_REASON = "a correction or restore cannot skip lost records, so"
_COPY_HINT = Hint(
    f"{_REASON} replace the topic: get the rows to keep from read(on_data_loss='skip'), with latest_by_key=True if it "
    "has a key, push them to draft_topic(name, mode='overwrite'), and call swap_topic",
    cli=f"{_REASON} save the rows to keep with `jjq export --on-data-loss skip`, adding --latest-by-key if the topic "
    "has a key, and push them to a new topic",
    http=f"{_REASON} read the rows to keep with on_data_loss=skip, and push them to a new topic",
    spark=f"{_REASON} read the rows to keep with failOnDataLoss set to false, and write them to a new topic",
)


@contextlib.contextmanager
def advising_a_copy() -> Iterator[None]:
    """Replaces a read's advice to pass `on_data_loss`, which corrections and restores do not have."""
    try:
        yield
    except DataLoss as error:
        advice = error.details.get("hint", {}).get("python", "")
        if "on_data_loss" not in advice:
            raise
        problem = error.message.replace(f"; {advice}", "")
        raise DataLoss(problem, **error.details | {"hint": _COPY_HINT}) from None
