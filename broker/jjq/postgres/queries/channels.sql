-- name: try_lock_scopes
SELECT scope FROM unnest(:scopes::int[]) AS scope WHERE pg_try_advisory_xact_lock((SELECT tableoid::int FROM store), scope)
