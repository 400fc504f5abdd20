"""`jjq serve`: runs a broker."""

import json
import os
from pathlib import Path
from typing import Any

import click

from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments
from jjq.cli.invocation import DEFAULT_STORE, NEEDS_DIRECTORY, Invocation
from jjq.cli.parsing import Command, option, setting_options
from jjq.cli.usage import UsageError
from jjq.server.settings import FIELDS, ServerSettings, is_size, load, value_type
lazy from jjq.server import logs, run

__dir__ = hide_lazy_imports(globals())

_METAVARS = {Path: "FILE", int: "N", float: "SECONDS", str: "TEXT"}

config_option = option("--config FILE", "TOML file of broker settings.  [default: $JJQ_CONFIG]", arguments.FILE)


def format_default(default: Any) -> str:
    """Format a default as a user would type it: `64MB`, `none`."""
    if default is None or default == ():
        return "none"
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, int) and default >= 1 << 20 and default % (1 << 20) == 0:
        return f"{default >> 20}MB"
    return f"{default:g}" if isinstance(default, float) else str(default)


def _describe_setting(name: str) -> tuple[str, str, Any, str]:
    """Describe a broker setting as an option. Its value stays text, which `load` parses."""
    field = FIELDS[name]
    flag = name.replace("_", "-")
    kind = value_type(name)
    description = field.metadata["about"]
    metavar = "SIZE" if is_size(name) else _METAVARS.get(kind, "LIST")
    return (
        f"--{flag}/--no-{flag}" if kind is bool else f"--{flag} {metavar}",
        f"{description[0].upper()}{description[1:].rstrip('.')}.",
        click.Path(readable=False) if kind is Path else None,
        format_default(field.default),
    )


def load_settings(cli: Invocation, config: Path | None, **flags: Any) -> ServerSettings:
    """Combine the command line, the environment and the configuration file."""
    if cli.broker:
        raise UsageError(NEEDS_DIRECTORY)
    if cli.store:
        flags["store"] = cli.store
    path = config or os.environ.get("JJQ_CONFIG")
    return load(flags, os.environ, Path(path) if path else None, store=Path(DEFAULT_STORE))


@click.command(
    cls=Command,
    local_only=True,
    examples=[
        "jjq serve --store /srv/jjq",
        "jjq serve --config /etc/jjq/jjq.toml --http-port 8080",
        "jjq serve --host 0.0.0.0 --tls-cert cert.pem --tls-key key.pem  # after `jjq token create`",
    ],
)
@config_option
@setting_options([_describe_setting(name) for name in FIELDS if name != "store"])
def serve(cli: Invocation, **flags: Any) -> None:
    """Serve a store over Arrow Flight, HTTP and any other protocol that is given a port.

    Each setting can also come from the --config file or an environment variable such as JJQ_HTTP_PORT.
    """
    config = load_settings(cli, **flags)

    def announce(addresses: run.Addresses) -> None:
        store = config.location
        document = {"store": store, "flight": None, "http": None, "pid": os.getpid(), **addresses}
        urls = " and ".join(addresses.values())
        print(json.dumps(document) if cli.json else f"serving {store} at {urls}", flush=True)

    logs.configure(config)
    run.serve(config, announce)
