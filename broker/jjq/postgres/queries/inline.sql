-- The rows of several inline segments. Each statement numbers its segments from 1.

-- name: batches_in_ranges
SELECT r.number, b.base, b.end_offset, b.stamp, b.crc, b.body
FROM unnest(:segments::text[], :starts::bigint[], :ends::bigint[]) WITH ORDINALITY r(uuid, low, high, number), LATERAL (
    SELECT * FROM batches WHERE segment = r.uuid AND base < r.high
    AND base >= (SELECT COALESCE(MAX(base), 0) FROM batches WHERE segment = r.uuid AND base <= r.low) ORDER BY base) b

-- name: batches_reaching
SELECT r.number, b.base, b.end_offset, b.stamp, b.crc, b.body
FROM unnest(:segments::text[]) WITH ORDINALITY r(uuid, number), LATERAL (
    SELECT * FROM batches WHERE segment = r.uuid AND max_ts >= :ts ORDER BY base LIMIT 1) b
