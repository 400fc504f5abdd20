-- The store's format; see postgres/upgrading.py.

-- name: store_format
SELECT format FROM store

-- name: raise_store_format
-- Releases before format 3 can delete objects without a write that checks the format. They first need the lock
-- `maintenance`, which this takes for good.
WITH fence AS (
    INSERT INTO heartbeats VALUES ('maintenance', '', 'format 3', 'null', 9223372036854775807)
    ON CONFLICT (scope, member) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at)
UPDATE store SET format = :format WHERE format < :format
