"""SQL that makes an acknowledgement wait for synchronous standbys.

PostgreSQL waits for them only at the commit of a transaction that wrote something, and that wait covers all earlier
commits. A cancelled wait or a restart leaves a commit visible but unconfirmed. Finding a request's earlier result is
therefore not enough: the statement that finds it must also write. A separate write would not do, because a failover
could come in between.
"""

# The reads whose rows make a caller report that a repeated request has succeeded.
PROOFS = frozenset({"receipt", "receipts", "writer_batch"})

# Belongs in every write transaction. Otherwise a setting could hide the warning about a cancelled wait.
SHOW_WARNINGS = "set_config('client_min_messages', 'warning', true)"

_DURABLE = "set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)"


def with_confirmation(schema: str, statement: str) -> str:
    """Adds a write to a statement, which must not start with WITH. The row expires like any other receipt."""
    return (
        f'WITH confirmation AS (INSERT INTO "{schema}".receipts (id, created_at) '  # noqa: S608 - a validated name
        f'VALUES (gen_random_uuid()::text, "{schema}".now_us()) RETURNING {SHOW_WARNINGS}, {_DURABLE}) {statement}'
    )
