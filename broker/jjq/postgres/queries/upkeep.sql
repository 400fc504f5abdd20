-- What maintenance has to do, and PostgreSQL's form of a catalog statement.

-- name: segments_before_start
-- OFFSET makes the planner search each partition, rather than scan the topic's history.
SELECT p.partition, s.uuid, s.kind, s.base, s.end_offset, s.length, s.crc, s.meta_crc, s.schema_version, s.min_ts,
s.max_ts, s.prefix_max_ts, s.appended_at, s.level
FROM partitions p, LATERAL (
    SELECT * FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND base < p.start_offset OFFSET 0) s
WHERE p.topic_id = :topic_id

-- name: topics_with_old_tails
SELECT DISTINCT p.topic_id FROM partitions p JOIN tails t ON t.uuid = p.active WHERE t.length > 0 AND t.closes_at <= :now

-- name: expired_prefixes
-- Walks each partition from its oldest segment for as long as one exceeds a limit; see storage/retention.py.
WITH RECURSIVE walk AS (
    SELECT p.topic_id, p.partition, l.before, -1::bigint AS base, NULL::bigint AS end_offset,
        c.sealed_bytes + c.rolled_bytes + COALESCE(t.length, 0) - l.bytes AS spare_bytes,
        c.sealed + c.rolled + (COALESCE(t.length, 0) > 0)::int - l.segments AS spare_segments
    FROM json_to_recordset(:limits::json) AS l(topic_id text, before numeric, bytes numeric, segments numeric)
    JOIN partitions p ON p.topic_id = l.topic_id
    JOIN segment_totals c ON c.topic_id = p.topic_id AND c.partition = p.partition LEFT JOIN tails t ON t.uuid = p.active
    UNION ALL
    SELECT w.topic_id, w.partition, w.before, s.base, s.end_offset, w.spare_bytes - s.length,
        w.spare_segments - (s.kind <> 'lost')::int
    FROM walk w, LATERAL (
        SELECT * FROM segments WHERE topic_id = w.topic_id AND partition = w.partition AND base > w.base
        ORDER BY base LIMIT 1) s
    WHERE s.appended_at < w.before OR s.length <= w.spare_bytes OR w.spare_segments > 0 OR s.kind = 'lost')
SELECT topic_id, partition, count(*), min(end_offset), max(end_offset) FROM walk WHERE base >= 0 GROUP BY 1, 2 ORDER BY 1, 2

-- name: segments_to_compact
-- The segments of the partitions that have a rolled one, or enough small sealed neighbours; see compaction.py.
-- A stretch is a series of small neighbours that may be merged. The result starts one segment before the first due one.
WITH wanted AS (
    SELECT w.*, LEAST(
        (SELECT MIN(base) FROM segments WHERE kind = 'arrows' AND topic_id = c.topic_id AND partition = c.partition),
        COALESCE((SELECT base FROM segments WHERE topic_id = c.topic_id AND partition = c.partition
            ORDER BY base DESC OFFSET :recent LIMIT 1), 0)) AS low
    FROM json_to_recordset(:wanted::json)
        AS w(topic_id text, partition bigint, end_offset bigint, half numeric, period_us bigint, producer_times boolean)
    JOIN segment_totals c ON c.topic_id = w.topic_id AND c.partition = w.partition WHERE c.rolled > 0 OR c.sealed > 1)
SELECT w.topic_id, w.partition, s.*
FROM wanted w, LATERAL (
    WITH dated AS (
        SELECT base, kind, level, length, schema_version, min_ts, COALESCE(appended_at / w.period_us, 0) AS period
        FROM segments WHERE topic_id = w.topic_id AND partition = w.partition AND base >= w.low AND base < w.end_offset
    ), classified AS (
        SELECT *, row_number() OVER newest AS number, period <> first_value(period) OVER newest AS ended,
            kind <> 'lost' AND length < w.half AND NOT (
                w.period_us IS NOT NULL AND period IS DISTINCT FROM lead(period) OVER newest
                AND (w.producer_times OR min_ts < period * w.period_us)) AS small
        FROM dated WINDOW newest AS (ORDER BY base DESC)
    ), stretches AS (
        SELECT *, number - row_number() OVER (PARTITION BY small, period, schema_version ORDER BY base DESC) AS stretch
        FROM classified WHERE small OR kind = 'arrows'
    ), tiers AS (
        SELECT *, MIN(base) OVER own AS first, CASE WHEN NOT ended THEN MAX(level) OVER (own ORDER BY base DESC) END AS tier
        FROM stretches WINDOW own AS (PARTITION BY small, period, schema_version, stretch))
    SELECT MIN(first) AS first FROM (
        SELECT first FROM tiers GROUP BY first, tier, ended
        HAVING bool_or(kind = 'arrows') OR count(*) >= :fan_in OR (count(*) > 1 AND (ended OR sum(length) >= w.half))) runs
) due, LATERAL (
    SELECT uuid, kind, base, end_offset, length, crc, meta_crc, schema_version, min_ts, max_ts, prefix_max_ts, appended_at,
        level, (SELECT u.key FROM uploads u WHERE u.subject = segments.uuid AND u.state = 'live')
    FROM segments WHERE topic_id = w.topic_id AND partition = w.partition AND due.first IS NOT NULL AND base < w.end_offset
    AND base >= COALESCE((SELECT base FROM segments WHERE topic_id = w.topic_id AND partition = w.partition
        AND base < due.first ORDER BY base DESC LIMIT 1), 0) OFFSET 0) s
ORDER BY 1, 2, s.base

-- name: unused_ephemeral_topics
SELECT n.name FROM topics n WHERE n.name > '$' AND n.name < '~' AND n.config LIKE {ephemeral} AND n.created_at <= :before
AND NOT EXISTS (SELECT FROM segments s WHERE s.topic_id = n.id AND s.appended_at > :before)
AND NOT EXISTS (SELECT FROM partitions p JOIN tails t ON t.uuid = p.active WHERE p.topic_id = n.id AND t.appended_at > :before)
AND NOT EXISTS (SELECT FROM heartbeats h WHERE h.scope = 'holders ' || n.id AND h.expires_at >= now_us())
AND NOT EXISTS (SELECT FROM channels c JOIN channel_consumers k ON k.channel_id = c.id
    JOIN heartbeats h ON h.scope = 'consumer ' || k.id WHERE c.topic_id = n.id AND h.expires_at >= now_us())
ORDER BY n.name

-- name: abandoned_ephemeral_channels
SELECT c.id FROM channels c JOIN channel_consumers k ON k.channel_id = c.id
LEFT JOIN heartbeats h ON h.scope = 'consumer ' || k.id AND h.expires_at >= now_us()
WHERE c.name LIKE '%#ephemeral' GROUP BY c.id HAVING count(h.scope) = 0

-- name: set_merge_levels
UPDATE segments s SET level = t.value::bigint FROM json_each_text(:levels::json) t WHERE s.uuid = t.key

-- name: set_append_times
UPDATE segments s SET appended_at = t.value::bigint FROM json_each_text(:times::json) t WHERE s.uuid = t.key
