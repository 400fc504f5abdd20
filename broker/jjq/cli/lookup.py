"""The command `get`."""

from collections.abc import Sequence

import click

from jjq.access.row_keys import from_text
from jjq.cli.exits import NO_RECORDS, OK
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Command, option
from jjq.cli.records import output_option, record_printer
from jjq.columns.records import METADATA, to_records


@click.command(
    cls=Command, examples=["jjq get users 42", "jjq get orders '[\"acme\", 7]' '[\"acme\", 8]' --output table"]
)
@click.argument("topic")
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
@option("--columns NAMES", "Comma-separated columns to print.", lambda text: [name.strip() for name in text.split(",")])
@option("--on-data-loss", "What to do if records have expired or are damaged.", ("error", "skip"), default="error")
@output_option
def get(
    cli: Invocation, topic: str, keys: Sequence[str], columns: list[str] | None, on_data_loss: str, layout: str | None
) -> int:
    """Print the current row of each key.

    A key of several columns is a JSON array or object. The exit code is 4 if no key has a row.
    """
    print_records = record_printer(cli, layout)
    with cli.open() as store:
        handle = store.topic(topic)
        parsed_keys = [from_text(handle, key) for key in keys]
        rows = handle.get_many(parsed_keys, columns=columns, metadata=METADATA, on_data_loss=on_data_loss)
    print_records([*to_records(topic, batch, handle.schema is None) for batch in rows.to_batches()])
    return OK if len(rows) else NO_RECORDS
