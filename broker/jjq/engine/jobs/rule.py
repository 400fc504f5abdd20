"""The rule that decides whether anything that reads a topic is behind."""

from typing import Literal

BEHIND_S = 600
RECENT_DEAD_LETTER_S = 3600  # how long a dead letter is a problem


def judge_lag(*, waiting_s: float, unknown_s: float) -> Literal["ok", "behind", "unknown"]:
    """A reader is behind once its work has waited for ten minutes. `unknown_s` is how long its lag has been unknown."""
    if waiting_s >= BEHIND_S:
        return "behind"
    return "unknown" if unknown_s >= BEHIND_S else "ok"
