-- name: try_lock_scopes
SELECT scope FROM unnest(:scopes::int[]) AS scope WHERE pg_try_advisory_xact_lock((SELECT tableoid::int FROM store), scope)

-- name: live_scopes
SELECT scope FROM heartbeats WHERE scope = ANY(:scopes::text[]) AND expires_at >= now_us()
