"""`jjq transaction`: the open transactions of Kafka's producers."""

import click

from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Group

group = Group("transaction", "Abort the Kafka transactions that `jjq stats` lists.")


@group.command(examples=["jjq transaction abort billing-0 --yes"])
@click.argument("name", metavar="ID")
@arguments.yes_option
def abort(cli: Invocation, name: str, yes: bool) -> None:
    """Discard a transaction's records and offsets, and fence its producer.

    Flink does not write the records again if a checkpoint includes them.
    """
    subject = output.printable_text(f"transaction {name}")
    with cli.open() as store:
        confirm(yes, f"This discards the records of {subject}.")
        aborted = store.abort_transaction(name)
    cli.show({"id": name, "aborted": aborted}, f"{subject} {'aborted' if aborted else 'has already ended'}")
