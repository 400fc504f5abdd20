"""Tells users how to install an extra, whether jjq came from a checkout, a wheel or a git URL."""

import re
import shlex
lazy from importlib import metadata

from jjq.base.imports import late_import
from jjq.errors import InvalidArgument

_EXTRA_MARKER = re.compile(r"""(?: and )?extra == ["'](?P<name>[\w-]+)["']""")


class MissingExtra(InvalidArgument):
    """This process lacks an optional library."""


def install_advice(*extras: str) -> str:
    """Returns a clause with the command that installs the packages of these extras.

    The command does not name jjq itself, because its source may no longer be at hand.
    """
    requirements = _list_requirements(extras)
    if not requirements:  # jjq is on the path without being installed
        return f"in a jjq checkout, run pip install '.[{','.join(extras)}]'"
    return f"run pip install {shlex.join(requirements)}"


def _list_requirements(extras: tuple[str, ...]) -> list[str]:
    """Returns the pip requirements of these extras, or an empty list if jjq is not installed."""
    try:
        with late_import():
            declared_requirements = metadata.requires("jjq") or []
    except metadata.PackageNotFoundError:
        return []
    requirements = set()
    for line in declared_requirements:
        marker = _EXTRA_MARKER.search(line)
        if marker is not None and marker["name"] in extras:
            requirement = line.replace(marker[0], "").rstrip("; ")
            # Use double quotes, so that the shell command can enclose the requirement in single quotes.
            requirements.add(requirement.replace("'", '"'))
    return sorted(requirements)
