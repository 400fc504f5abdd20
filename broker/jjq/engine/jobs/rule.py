"""The rule that decides whether anything that reads a topic is behind."""

from __future__ import annotations

from typing import Literal

BEHIND_S = 600


def judge(*, has_work: bool, is_lag_known: bool, waiting_s: float) -> Literal["ok", "behind", "unknown"]:
    """A reader is behind once its work has waited for ten minutes. If its lag is unknown, silence proves nothing."""
    if waiting_s < BEHIND_S:
        return "ok"
    if has_work:
        return "behind"
    return "ok" if is_lag_known else "unknown"
