"""Brokers of version 0.10.0 and of this one serve the same transactional ID."""

import json

import pytest

from jjq.catalog.transactions import TransactionRow
from jjq.server.kafka.transactions.transaction import Transaction
from tests.compat import harness

BEGIN = """
import json, sys
from jjq.catalog.transactions import TransactionRow
from jjq.server.kafka.transactions.transaction import Transaction
row = TransactionRow(*json.loads(sys.argv[1]))
print(json.dumps(Transaction.from_row(row, 0).begun((1, 0), [("t", 0)], 0).to_row(row)))
"""


@pytest.mark.slow
@pytest.mark.rotated(harness.V0_10)
def test_older_broker_reads_and_keeps_the_rights_to_an_id():
    value = Transaction(1, 0, 60, writable=("out-*",), sources=("in",))
    changed = harness.V0_10.python("-c", BEGIN, json.dumps(value.to_row(TransactionRow("job"))))
    found = Transaction.from_row(TransactionRow(*json.loads(changed)), 0)
    assert (found.writable, found.sources, found.held, found.sequences) == (("out-*",), ("in",), {("t", 0): 0}, {})
