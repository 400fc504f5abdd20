-- PostgreSQL's forms of three catalog statements, followed by the statements that only a shared store has.

-- name: inserted_id
SELECT lastval()

-- name: claim_writer_batch
UPDATE writer_batches SET run = :run WHERE writer_id = :writer_id AND batch_id = :batch_id AND run IS DISTINCT FROM :run

-- name: mark_orphaned_references
UPDATE object_references SET record_offset = -2, created_at = GREATEST(created_at, :now) WHERE record_offset = -1

-- name: last_append
SELECT COALESCE(GREATEST((SELECT MAX(appended_at) FROM segments WHERE topic_id = :topic_id),
(SELECT MAX(t.appended_at) FROM partitions p JOIN tails t ON t.uuid = p.active WHERE p.topic_id = :topic_id)), 0)

-- name: backlog_bytes
SELECT COALESCE(SUM(s.length), 0) FROM segments s JOIN topics t ON t.id = s.topic_id
WHERE s.kind = 'arrows' AND t.config NOT LIKE {ephemeral}

-- name: batches_in
SELECT base, end_offset, stamp, crc, body FROM batches WHERE segment = :segment AND base < :end_offset
AND base >= (SELECT COALESCE(MAX(base), 0) FROM batches WHERE segment = :segment AND base <= :start_offset) ORDER BY base

-- name: begin_uploads
INSERT INTO uploads (key, subject, bytes, state, evicted, changed_at)
SELECT *, 'pending', 1, now_us() FROM unnest(:keys::text[], :subjects::text[], :sizes::bigint[]) ON CONFLICT DO NOTHING

-- name: receipt
SELECT base, stamp FROM receipts WHERE id = :id

-- name: has_committed
-- Waits for the transaction that inserted this receipt. If that rolled back, the receipt gets a base to show it.
INSERT INTO receipts VALUES (:id, now_us(), -1) ON CONFLICT (id) DO UPDATE SET base = receipts.base RETURNING base IS NULL

-- name: drop_old_receipts_and_heartbeats
WITH dropped_heartbeats AS (DELETE FROM heartbeats WHERE expires_at < :before)
DELETE FROM receipts WHERE created_at < :before

-- name: beat
-- Skips the live rows of others without locking them, since a frozen process may hold such a lock.
INSERT INTO heartbeats SELECT *, now_us() + :lifetime
FROM unnest(:scopes::text[], :members::text[], :holders::text[], :bodies::text[]) AS b (scope, member, holder, body)
WHERE NOT EXISTS (SELECT FROM heartbeats h WHERE h.scope = b.scope AND h.member = b.member AND h.holder <> b.holder
AND h.expires_at >= now_us()) ORDER BY 1, 2
ON CONFLICT (scope, member) DO UPDATE SET holder = excluded.holder, body = excluded.body, expires_at = excluded.expires_at
WHERE heartbeats.holder = excluded.holder OR heartbeats.expires_at < now_us() RETURNING holder

-- name: lock_holder
SELECT holder FROM heartbeats WHERE scope = :scope AND member = '' FOR SHARE

-- name: live_members
SELECT member, body FROM heartbeats WHERE scope = :scope AND expires_at >= now_us() ORDER BY member

-- name: drop_heartbeats
DELETE FROM heartbeats WHERE holder = ANY(:holders::text[])

-- name: notify
SELECT pg_notify(:channel, payload) FROM unnest(:payloads::text[]) payload

-- name: begin_watching
SET synchronous_commit = off; SET default_transaction_isolation = 'read committed';
SELECT pg_advisory_lock(hashtextextended(:holder, 0))

-- name: queue_to_watch
-- The statements are sent as one, so a frozen process cannot keep the lock. A row's body is the time of its arrival.
SELECT pg_advisory_xact_lock(hashtextextended(:schema || :scope, 0));
INSERT INTO heartbeats SELECT :scope, :member, :holder, now_us(), now_us() + :lifetime WHERE :member <> ''
ON CONFLICT (scope, member) DO UPDATE SET expires_at = excluded.expires_at;
WITH gone AS (
    DELETE FROM heartbeats WHERE scope = :scope AND (member = :former OR expires_at < now_us()
    OR (holder <> :holder AND pg_try_advisory_xact_lock_shared(hashtextextended(holder, 0)))) RETURNING member
), waiting AS (
    SELECT member, holder, row_number() OVER (ORDER BY body, member) - 1 AS ahead, count(*) OVER () AS length
    FROM heartbeats WHERE scope = :scope AND member NOT IN (TABLE gone)
), shortened AS (
    UPDATE heartbeats SET expires_at = now_us() + :first_lifetime
    WHERE scope = :scope AND member = (SELECT member FROM waiting WHERE ahead = 0) AND expires_at > now_us() + :first_lifetime
)
SELECT (SELECT ahead FROM waiting WHERE member = :member), (SELECT count(*) FROM waiting),
count(pg_notify('jjq_watch_' || holder, concat_ws(' ', member, ahead, length))) FROM waiting
WHERE ahead < 2 AND member <> :member AND (EXISTS (TABLE gone) OR (:is_new AND length = 2))

-- name: add_dropped
INSERT INTO dropped SELECT id, :records FROM topics WHERE id = :topic_id
ON CONFLICT (topic_id) DO UPDATE SET records = dropped.records + excluded.records

-- name: dropped
SELECT COALESCE(SUM(records), 0) FROM dropped WHERE topic_id = :topic_id

-- name: lock_versions
-- The lock that add_commit_version takes.
SELECT pg_advisory_xact_lock(hashtextextended(:topic_id, 0))
