-- name: failovers
-- A line with two times for each failover. The last line is computed if no write has noticed that failover yet.
SELECT coalesce((SELECT value FROM meta WHERE key = :key), '') || coalesce((
    SELECT 1 + greatest(
        0,
        -- The other receipts come from checks of lost replies, which may have run on the new server.
        (SELECT max(created_at) FROM receipts WHERE base >= 0 OR (base IS NULL AND id NOT LIKE '%-%')),
        -- A write can take these times after that of its receipt.
        (SELECT max(recorded_at) FROM versions),
        (SELECT max(committed_at) FROM commit_times)
    ) || ' ' || now_us() || chr(10)
    FROM store WHERE NOT starts_with(server || ' ', server_identity(tableoid) || ' ')
), '')
