"""How long a copy keeps its replaced files and its log, as table properties. This module does no I/O.

jjq sets Delta Lake's two retention properties from the grace period. A longer value that it did not write is the user's,
and stays. A stream needs the files of the commits that it reads, so that value also keeps the replaced files.
"""

import math
import re
from collections.abc import Mapping
from typing import NamedTuple

from jjq.base.delta_properties import FILES_PROPERTY, LOG_PROPERTY, parse_interval_us
from jjq.errors import InvalidArgument
from jjq.loading.delta import GRACE_PROPERTY

_EXTENDED_PROPERTY = "jjq.export.extendedHours"  # to which jjq has raised one property to match the user's other one
_DEFAULT_GRACE_HOURS = 1
_HOUR_US = 3_600_000_000


class ExportRetention(NamedTuple):
    """How long a copy keeps its replaced files and its log.

    `properties` are those that the table should have. `warnings` tell the user what became of their own values.
    """

    file_hours: int
    log_hours: int
    properties: dict[str, str]
    warnings: list[str]

    def shortened_to(self, hours: int) -> ExportRetention:
        """Return periods of at most `hours`, with the same properties."""
        return self._replace(file_hours=min(self.file_hours, hours), log_hours=min(self.log_hours, hours))


def choose_retention(old_properties: Mapping[str, str], grace_hours: int | None) -> ExportRetention:
    """Return the retention periods of a copy's files and log, with the table properties to set and any warnings.

    Both periods follow `grace_hours`, or else the table's saved grace period. A longer retention property that the user
    has set stays. It also extends the period of the files, unless `grace_hours` is given.
    """
    saved_grace = int(old_properties.get(GRACE_PROPERTY, _DEFAULT_GRACE_HOURS))
    grace = saved_grace if grace_hours is None else grace_hours
    user_values = _custom_values(old_properties, saved_grace)
    longer_values = {name: text for name, text in user_values.items() if _parse_hours(name, text) > grace}
    hours = {name: _parse_hours(name, text) for name, text in longer_values.items()}
    file_hours = max([grace, *hours.values()]) if grace_hours is None else grace
    log_hours = hours.get(LOG_PROPERTY, grace)
    properties = {
        GRACE_PROPERTY: str(grace),
        "delta.checkpointInterval": "10",
        "delta.enableExpiredLogCleanup": "false",  # another engine could remove the commit that has the position
        LOG_PROPERTY: format_interval(grace),
        FILES_PROPERTY: format_interval(max(1, file_hours)),
    }
    if FILES_PROPERTY in longer_values:
        file_hours = min(file_hours, hours[FILES_PROPERTY])
    elif file_hours != grace or _EXTENDED_PROPERTY in old_properties:
        # Record the hours, so that the next run does not mistake the extended property for the user's own.
        properties[_EXTENDED_PROPERTY] = str(file_hours)
    for name, text in longer_values.items():
        is_portable = re.fullmatch(r"interval \d+ [a-z]+", text)  # `deltalake` ignores Spark's other forms
        properties[name] = text if is_portable else format_interval(hours[name])
    warnings = [
        f"{name} was {text!r}, and now follows the grace period of {grace:,} h; --grace-hours changes that"
        for name, text in user_values.items()
        if name not in longer_values
    ]
    if longer_values:
        warnings.append(
            f"because of {' and '.join(longer_values)}, deleted and redacted values stay in replaced files for "
            f"{file_hours:,} h, and removed partition values in the log for {max(log_hours, file_hours):,} h. A stream "
            f"can be {min(log_hours, file_hours):,} h behind. --grace-hours sets the time for the files"
        )
    return ExportRetention(file_hours, log_hours, properties, warnings)


def format_interval(hours: int) -> str:
    return f"interval {hours} hours"


def _custom_values(properties: Mapping[str, str], grace: int) -> dict[str, str]:
    """Return the retention properties that the user has set, which are those with a value that jjq would not write.

    Zero hours counts as jjq's value, because an interrupted cleanup by release 0.12.0 can leave it behind.
    """
    jjq_hours = {
        LOG_PROPERTY: [0, grace],
        FILES_PROPERTY: [0, max(1, grace), int(properties.get(_EXTENDED_PROPERTY, 0))],
    }
    return {
        name: properties[name]
        for name, hours in jjq_hours.items()
        if name in properties and properties[name] not in map(format_interval, hours)
    }


def _parse_hours(name: str, text: str) -> int:
    interval_us = parse_interval_us(text)
    if interval_us is None:
        raise InvalidArgument(f"the Delta table's {name} is {text!r}; set it to a value such as 'interval 30 days'")
    return math.ceil(interval_us / _HOUR_US)
