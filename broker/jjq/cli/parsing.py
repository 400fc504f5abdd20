"""The click classes and decorators that commands are built from."""

import functools
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from jjq.base.clock import is_time_unit
from jjq.base.imports import hide_lazy_imports
from jjq.cli.exits import USAGE
from jjq.cli.invocation import DEFAULT_STORE
from jjq.cli.usage import command_hint, location_hint, synopsis
from jjq.errors import InvalidArgument
lazy from jjq.base.suggestions import did_you_mean

__dir__ = hide_lazy_imports(globals())

type Handler = Callable[..., int | None]  # returns the exit code; None means success
type Decorator = Callable[[Handler], Handler]


class ParsedType(click.types.FuncParamType):  # type: ignore[type-arg]  # not generic in click 8.1
    """A parameter type backed by a function that raises InvalidArgument."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self.func(value) if isinstance(value, str) else value
        except InvalidArgument as error:
            self.fail(error.message_for("cli"), param, ctx)


class Choice(click.Choice):  # type: ignore[type-arg]  # not generic in click 8.1
    """A fixed set of values, with a suggestion for typos."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value not in self.choices:
            message = f"{value!r} is not one of {', '.join(self.choices)}; {did_you_mean(value, self.choices)}"
            self.fail(message.rstrip("; "), param, ctx)
        return value


class SettingOption(click.Option):
    """An option that reaches the command only when given, so that `none` differs from leaving it out."""


def option(spec: str, text: str, parse: Any = None, **attributes: Any) -> Decorator:
    """Declare an option as its help shows it: `-n --count N` takes a value and `--follow` is a flag.

    `parse` is a function, a tuple of choices or a click type.
    """
    names = spec.split()
    metavar = names.pop() if names[-1].isupper() else None
    if isinstance(parse, tuple):
        parse = Choice(parse)
    elif parse is not None and not isinstance(parse, click.ParamType):
        parse = ParsedType(parse)
    type_attributes: dict[str, Any] = {"metavar": metavar, "type": parse} if metavar or parse else {"is_flag": True}
    return click.option(*names, help=text, show_default="default" in attributes, **type_attributes, **attributes)


def setting_options(rows: Sequence[tuple[str, str, Any, str]], *, show_defaults: bool = True) -> Decorator:
    """Declare a `SettingOption` for each (spec, help, parse, default) row. The default is only for display."""
    options = [
        option(spec, f"{text}  [default: {default}]" if show_defaults else text, parse, cls=SettingOption)
        for spec, text, parse, default in rows
    ]
    return lambda handler: functools.reduce(lambda inner, add: add(inner), reversed(options), handler)


def global_options(*, local_only: bool = False) -> list[click.Parameter]:
    """Options accepted before or after a command. `local_only` hides --broker, which such commands reject."""

    def remember(context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value == "":  # probably an unset shell variable, so falling back to the default would be unsafe
            raise click.BadParameter("it is empty; give a value or omit the option")
        if value and not context.resilient_parsing:
            setattr(context.obj, str(parameter.name), value)

    create = functools.partial(click.Option, expose_value=False, callback=remember)
    return [
        create(
            ["--store"],
            metavar="DIR",
            type=click.Path(readable=False),
            help=f"Store directory or postgresql:// URL. Falls back to $JJQ_STORE, then ./{DEFAULT_STORE}.",
        ),
        create(
            ["--broker"],
            metavar="URL",
            hidden=local_only,
            help="Broker, such as jjq://host:4750. Falls back to $JJQ_BROKER. The token is read from $JJQ_TOKEN.",
        ),
        create(["--json"], is_flag=True, help="Print results and errors as JSON."),
    ]


def _split_arguments(context: click.Context, args: list[str]) -> tuple[list[str], list[str]]:
    """Separate options from positional arguments, with three rules that click lacks.

    Words such as `-5`, `-1h` and `- some text` are values. `-n=2` means `-n 2`. An option is never taken as the value
    of another, so `--store --json` is an error instead of a store named "--json".
    """
    declared_options = [param for param in context.command.params if isinstance(param, click.Option)]
    value_options = {*param.opts for param in declared_options if not param.is_flag}
    short_flags = "".join(
        name[1] for param in declared_options if param.is_flag for name in param.opts if len(name) == 2
    )

    def is_option(word: str) -> bool:
        return bool({word[:2], word.partition("=")[0]} & value_options or re.fullmatch(r"-[^\d ][^ ]*", word))

    options: list[str] = []
    positionals: list[str] = []
    words = iter(args)
    for word in words:
        if word == "--":
            positionals += words
        elif not is_option(word):
            positionals += [word] if context.allow_interspersed_args else [word, *words]
        elif word[:2] in value_options and word[2:3] == "=":
            options += [word[:2], word[3:]]
        # This matches an option that takes a value, also at the end of combined short flags such as `-fn`.
        elif "-" + word[1:].lstrip(short_flags) in value_options:
            value = next(words, None)
            if value is None or is_option(value):
                context.fail(f"option {word} requires a value")
            options += [word, value]
        else:
            options.append(word)
    return options, positionals


class Command(click.Command):
    """A command whose handler takes the `Invocation` first, and whose help ends with examples.

    `compared_in` is the heading of the command-line guide under which it is compared with similar commands.
    """

    allow_extra_args = True  # reported by parse_args, with advice

    def __init__(
        self,
        *args: Any,
        examples: Sequence[str],
        local_only: bool = False,
        compared_in: str | None = None,
        **attributes: Any,
    ) -> None:
        super().__init__(*args, **attributes)
        self.examples = examples
        self.compared_in = compared_in
        self.params += global_options(local_only=local_only)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:  # shell completion
            return super().parse_args(ctx, args)
        options, ctx.obj.positionals = _split_arguments(ctx, args)
        if extra_words := super().parse_args(ctx, [*options, "--", *ctx.obj.positionals]):
            hint = location_hint(*ctx.obj.positionals) or f"; usage: {synopsis(ctx)}"
            # An unquoted time such as `--start -10 minutes` leaves its unit as an extra word.
            previous_word = args[args.index(extra_words[0]) - 1].rpartition("=")[2]
            if is_time_unit(extra_words[0]) and previous_word[-1:].isdigit():
                hint = f"; quote a time that contains a space: '{previous_word} {extra_words[0]}'"
            ctx.fail(f"unrecognized arguments: {' '.join(extra_words)}{hint}")
        return []

    def invoke(self, ctx: click.Context) -> Any:
        for name in (str(param.name) for param in self.params if isinstance(param, SettingOption)):
            if ctx.get_parameter_source(name) is not ParameterSource.COMMANDLINE:
                del ctx.params[name]
        assert self.callback is not None
        return self.callback(ctx.obj, **ctx.params)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.compared_in:
            formatter.write(f'\nFor similar commands, see "{self.compared_in}" in docs/guides/cli.md.\n')
        formatter.write("\nExamples:\n" + "".join(f"  {line}\n" for line in self.examples))


class Group(click.Group):
    """A group that lists its commands in declaration order and suggests one for a typo."""

    command_class = Command

    def __init__(self, name: str, summary: str, **attributes: Any) -> None:
        super().__init__(
            name, help=summary, invoke_without_command=True, subcommand_metavar="COMMAND ...", **attributes
        )

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        options, ctx.obj.positionals = _split_arguments(ctx, args)
        return super().parse_args(ctx, [*options, "--", *ctx.obj.positionals])

    def invoke(self, ctx: click.Context) -> Any:
        if not ctx.obj.positionals:
            if ctx.obj.json:
                ctx.fail("missing COMMAND")
            print(ctx.get_help(), file=sys.stderr)
            return USAGE
        if (name := ctx.obj.positionals[0]) not in self.commands:
            ctx.fail(f"unknown command {name!r}; {command_hint(self, name)}")
        return super().invoke(ctx)
