"""Usage errors, with suggestions for mistyped commands and options."""

import os
import re

import click

from jjq.base.imports import hide_lazy_imports
from jjq.errors import InvalidArgument
lazy from jjq.base.suggestions import did_you_mean, find_likely_names, join_alternatives

__dir__ = hide_lazy_imports(globals())

_BROKER_URL = re.compile(r"(jjq(?:\+tls)?:)/+(.*)")  # Path collapses the two slashes


class UsageError(InvalidArgument):
    """The command line is well formed but cannot be carried out."""

    code = "usage"


def explain(error: click.UsageError) -> str:
    """Return two lines: what is wrong, and where to find help."""
    path = error.ctx.command_path if error.ctx else "jjq"
    message = error.format_message()
    if isinstance(error, click.NoSuchOption) and error.ctx:
        message = f"unknown option {error.option_name}{_option_hint(error.ctx, error.option_name)}"
    return f"{path}: {message[:1].lower()}{message[1:]}\nsee `{path} --help`"


def synopsis(context: click.Context) -> str:
    """Return the command with its arguments, such as `jjq push TOPIC [FILE]`."""
    return " ".join([context.command_path, *context.command.collect_usage_pieces(context)[1:]])


def _option_hint(context: click.Context, typed_name: str) -> str:
    """Return a suggestion to append to the error about an unknown option, or an empty string."""
    names = [*(*param.opts, *param.secondary_opts) for param in context.command.get_params(context)]
    matches = find_likely_names(typed_name, names)
    if matches and not matches[0].startswith("-"):
        return f"; {matches[0].upper()} is a positional argument: {synopsis(context)}"
    # Kafka's tools spell commands as options, as in `topic --create`.
    commands = find_likely_names(typed_name, getattr(context.command, "commands", ()))
    matches = matches or [f"{context.command_path} {name}" for name in commands]
    takes_arguments = any(isinstance(param, click.Argument) for param in context.command.params)
    if not matches and takes_arguments and not typed_name.startswith("--"):
        return "; if it is a name or value, put it after --"
    return f"; did you mean {join_alternatives(matches)}?" if matches else ""


def command_hint(group: click.Group, typed_name: str) -> str:
    """Suggest a command of this group or of a nested one, such as `topic list` for `list`."""
    hint = did_you_mean(typed_name, group.commands)
    nested_commands = []
    for name, command in group.commands.items():
        nested_commands += [(name, verb) for verb in getattr(command, "commands", ())]
    # If this group has a similar command, suggest a nested command only for an exact match.
    verbs = [typed_name] if hint else find_likely_names(typed_name, [verb for _, verb in nested_commands])
    matches = [f"{name} {verb}" for name, verb in nested_commands if verb in verbs]
    if matches:
        return f"did you mean {join_alternatives(matches)}?"
    return hint or f"choose from {', '.join(group.commands)}"


def location_hint(*words: str) -> str:
    """Return advice if a store or broker was passed as a positional argument, or else an empty string."""
    for word in words:
        if url := _BROKER_URL.match(word):
            return f"; to select a broker, use --broker {url[1]}//{url[2]}"
        if word and os.path.isfile(os.path.join(word, "jjq.json")):  # best effort: the word may be no path
            return f"; to select a store, use --store {word}"
    return ""
