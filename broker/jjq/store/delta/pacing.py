"""Spaces out a continuous export's rewrites, so that the replaced files stay within a budget. This module does no I/O.

A replaced file stays for a fixed time. The export may replace one table's worth at once, and after that only as fast
as the rest of the budget allows.
"""

import math

BUDGET_IN_TABLE_SIZES = 10
MIN_BUDGET_BYTES = 1 << 30


class Pacer:
    """Tracks the bytes that updates replace. `resume_at` is the earliest time for the next update."""

    def __init__(self) -> None:
        self.resume_at = -math.inf
        self._repaid_at = -math.inf  # when a steady rate would have replaced as much as the export has

    def record(self, now: float, replaced_bytes: int, table_bytes: int, retained_s: float) -> None:
        table_bytes = max(table_bytes, replaced_bytes)  # the update may have shrunk it
        budget = max(BUDGET_IN_TABLE_SIZES * table_bytes, MIN_BUDGET_BYTES)
        # One table is the allowance, and one more is for the update that exceeds it.
        seconds_per_byte = retained_s / (budget - 2 * table_bytes)
        self._repaid_at = max(self._repaid_at, now) + replaced_bytes * seconds_per_byte
        self.resume_at = self._repaid_at - table_bytes * seconds_per_byte
