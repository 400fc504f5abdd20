-- The store's format; see postgres/upgrading.py.

-- name: store_format
SELECT format FROM store

-- name: raise_store_format
-- Earlier releases can delete objects without a write that checks the format. They first need their lock for cleanup,
-- which this takes for good. From format 4, that lock's scope ends in the format: the next one must add
-- `maintenance cleanup 4`.
WITH fence AS (
    INSERT INTO heartbeats VALUES
        ('maintenance', '', 'format 3', 'null', 9223372036854775807),
        ('maintenance cleanup', 'store', 'format 4', 'null', 9223372036854775807)
    ON CONFLICT (scope, member) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at)
UPDATE store SET format = :format WHERE format < :format
