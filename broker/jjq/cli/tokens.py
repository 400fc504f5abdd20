"""`jjq token`: access tokens for a broker."""

from pathlib import Path
from typing import Any

import click

from jjq.base.checks import parse_size
from jjq.base.clock import parse_duration
from jjq.base.imports import hide_lazy_imports
from jjq.base.urls import is_database_url
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Group, option
from jjq.cli.serve import config_option, load_settings
from jjq.server.auth.tokens import ACTIONS, Token, TokenFile
lazy from jjq.server.operations.shared_tokens import SharedTokens

__dir__ = hide_lazy_imports(globals())

group = Group("token", "Create, list, rotate and revoke access tokens.")
_duration = arguments.or_none(lambda text: parse_duration(text, "the duration"))
_tokens_option = option(
    "--tokens FILE",
    "Token file.  [default: $JJQ_TOKENS, the --config setting, or tokens.json in the store]",
    click.Path(readable=False),
)


@group.command(
    local_only=True,
    examples=[
        "jjq token create loader --write 'orders.*'",
        "jjq token create dashboard --read '*' --expires '90 days'",
    ],
)
@click.argument("name")
@option("--read GLOB", "Topics the token can read, such as 'orders.*'; repeatable.", multiple=True)
@option("--write GLOB", "Topics the token can push to; repeatable.", multiple=True)
@option("--admin GLOB", "Topics the token has full control of; repeatable.", multiple=True)
@option("--expires expires_in_us TIME", "Lifetime of the token.", _duration, default="none")
@option("--records-per-s N", "Push rate limit in records per second.", arguments.positive)
@option("--bytes-per-s SIZE", "Push rate limit in bytes per second.", parse_size)
@_tokens_option
@config_option
def create(cli: Invocation, name: str, tokens: str | None, config: Path | None, **grants: Any) -> None:
    """Create a token, and the store if needed.

    The secret is printed once and cannot be shown again.
    """
    secret, token = _token_file(cli, tokens, config, create_store=True).create(name, **grants)
    cli.show({"token": secret, **_to_document(token)}, secret)


@group.command("list", local_only=True, examples=["jjq token list"])
@_tokens_option
@config_option
def list_tokens(cli: Invocation, **location: Any) -> None:
    """List tokens with their permissions and expiry times."""
    file = _token_file(cli, **location)
    tokens = file.tokens()
    now = file.now_us()
    rows = [
        {
            "TOKEN": token.name,
            **{action.upper(): " ".join(getattr(token, action)) or None for action in ACTIONS},
            "RECORDS/S": output.number(token.records_per_s),
            "BYTES/S": output.size(token.bytes_per_s),
            "CREATED": output.instant(token.created_at),
            "EXPIRES": output.instant(token.expires_at),
            "OLD SECRET EXPIRES": output.instant(token.previous_until if token.previous_until > now else None),
        }
        for token in tokens
    ]
    cli.show(
        [_to_document(token) for token in tokens],
        output.Table(rows, "no tokens; create one with `jjq token create NAME --read '*'`"),
    )


@group.command(local_only=True, examples=["jjq token rotate loader", "jjq token rotate loader --keep none"])
@click.argument("name")
@option("--keep TIME", "How long the old secret stays valid; none revokes it immediately.", _duration, default="1 hour")
@_tokens_option
@config_option
def rotate(cli: Invocation, name: str, keep: int | None, **location: Any) -> None:
    """Replace a token's secret and print the new one."""
    secret, token = _token_file(cli, **location).rotate(name, keep_us=keep or 0)
    cli.show({"token": secret, **_to_document(token)}, secret)


@group.command(local_only=True, examples=["jjq token revoke loader --yes"])
@click.argument("name")
@arguments.yes_option
@_tokens_option
@config_option
def revoke(cli: Invocation, name: str, yes: bool, **location: Any) -> None:
    """Revoke a token immediately."""
    file = _token_file(cli, **location)
    confirm(yes, f"This revokes token {name} immediately.")
    cli.show(_to_document(file.revoke(name)), f"token {name} revoked")


def _token_file(cli: Invocation, tokens: str | None, config: Path | None, *, create_store: bool = False) -> TokenFile:
    server = load_settings(cli, config, **({} if tokens is None else {"tokens": tokens}))
    if server.tokens is None:  # check that the directory is a store before writing tokens into it
        store = click.get_current_context().with_resource(server.open_store(create=create_store, maintenance=False))
        if is_database_url(server.store):
            return SharedTokens(store)
    return TokenFile(server.tokens_file)


def _to_document(token: Token) -> dict[str, Any]:
    info = {**token.to_dict(), "previous_until": token.previous_until or None}
    return output.with_instants(info, "created_at", "expires_at", "rotated_at", "previous_until")
