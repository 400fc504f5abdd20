"""Checks the arguments of a vacuum."""

import math

from jjq.base.checks import check_bool, check_number
from jjq.model import check_name


def check_vacuum(name: object, hours: object, force: object) -> tuple[str, float | None, bool]:
    checked_hours = None if hours is None else check_number(hours, "hours", 0, math.inf)
    return check_name(name, "topic"), checked_hours, check_bool(force, "force")
