-- The figures of one topic or, if :topic_id is '', of all topics. They run in one snapshot.

-- name: disable_jit
SELECT set_config('jit', 'off', true)

-- name: has_segment_totals
SELECT FROM pg_class c WHERE c.relname = 'segment_totals' AND has_table_privilege(c.oid, 'SELECT')
AND c.relnamespace = (SELECT n.relnamespace FROM store s JOIN pg_class n ON n.oid = s.tableoid)

-- name: topic_figures
-- The last column counts the records since :since. Within an object, it assumes that they are evenly spaced.
SELECT n.id, n.paused <> 0, sum(p.start_offset)::bigint, sum(e.offset)::bigint, count(t.uuid),
COALESCE(sum(t.length), 0)::bigint, COALESCE(sum(c.rolled), 0)::bigint, COALESCE(sum(c.rolled_bytes), 0)::bigint,
COALESCE(sum(c.sealed), 0)::bigint, COALESCE(sum(c.sealed_bytes), 0)::bigint, COALESCE(sum(c.lost), 0)::bigint,
COALESCE(sum(c.lost_records), 0)::bigint, COALESCE(sum(b.bytes), 0)::bigint,
(SELECT COALESCE(sum(records), 0) FROM dropped WHERE topic_id = n.id)::bigint,
COALESCE(sum(e.offset - CASE
    WHEN n.config LIKE {producer_timestamps} THEN NULL
    WHEN s.kind = 'arrow' THEN LEAST(s.end_offset, s.base
        + div((s.end_offset - s.base) * GREATEST(0, :since::numeric - s.min_ts), GREATEST(1, s.max_ts - s.min_ts)))
    WHEN s.kind = 'lost' THEN s.end_offset
    WHEN s.kind = 'arrows' OR t.max_ts >= :since THEN COALESCE(
        (SELECT end_offset FROM batches WHERE segment = COALESCE(s.uuid, t.uuid) AND max_ts < :since ORDER BY base DESC LIMIT 1),
        s.base, p.end_offset)
    END), 0)::bigint
FROM topics n JOIN partitions p ON p.topic_id = n.id LEFT JOIN tails t ON t.uuid = p.active
LEFT JOIN segment_totals c ON c.topic_id = p.topic_id AND c.partition = p.partition
LEFT JOIN pushed b ON b.topic_id = p.topic_id AND b.partition = p.partition
LEFT JOIN LATERAL (
    SELECT * FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND prefix_max_ts >= :since
    ORDER BY prefix_max_ts, base LIMIT 1) s ON true,
LATERAL (SELECT COALESCE(t.end_offset, p.end_offset) AS offset) e
WHERE n.name > '$' AND :topic_id IN ('', n.id) GROUP BY n.id

-- name: consumer_lags
-- For each subscriber's cursor, and each channel's first unfinished record: the fields of PartitionLag, up to the time of
-- the first unread record. The bytes of the segments after that record are added up from the nearer end of the partition.
WITH places AS (
    SELECT 'subscriber' AS kind, s.id, s.topic_id, c.partition, c.next_offset AS position, c.lineage
    FROM subscribers s JOIN cursors c ON c.subscriber_id = s.id WHERE :topic_id IN ('', s.topic_id)
    UNION ALL
    SELECT 'channel', ch.id::text, ch.topic_id, c.partition, COALESCE(l.lowest, c.fetch_offset), c.lineage
    FROM channels ch JOIN channel_partitions c ON c.channel_id = ch.id LEFT JOIN (
        SELECT channel_id, partition, MIN(start_offset) AS lowest FROM channel_leases GROUP BY 1, 2
    ) l ON l.channel_id = ch.id AND l.partition = c.partition WHERE :topic_id IN ('', ch.topic_id))
SELECT x.kind, x.id, x.partition, x.position, p.start_offset, e.offset, e.offset - f.first - g.gone,
(CASE WHEN r.base IS NULL OR x.kind = 'channel' THEN 0
    ELSE div(r.length::numeric * (r.end_offset - r.first), r.end_offset - r.base) + CASE
    WHEN r.is_active THEN 0
    WHEN r.base - p.start_offset < p.end_offset - r.end_offset THEN COALESCE(t.length, 0) + c.sealed_bytes + c.rolled_bytes
        - (SELECT sum(length) FROM segments WHERE topic_id = p.topic_id AND partition = p.partition AND base <= r.base)
    ELSE COALESCE(t.length, 0) + (SELECT COALESCE(sum(length), 0) FROM segments
        WHERE topic_id = p.topic_id AND partition = p.partition AND base > r.base) END END)::bigint,
g.gone + COALESCE(x.position - o.reused, GREATEST(0, p.start_offset - x.position)),
r.min_ts, r.max_ts,
(CASE WHEN r.kind = 'arrow' THEN
    r.min_ts + div((r.max_ts::numeric - r.min_ts) * (r.first - r.base), GREATEST(1, r.end_offset - r.base - 1))
    ELSE b.stamp END)::bigint,
-- Without a stamp, the record's time is in the body, where the timestamps follow the message's metadata.
CASE WHEN b.stamp IS NULL THEN substr(b.body, (9 + 8 * (r.first - b.base) + (
    SELECT get_byte(h, 0) + (get_byte(h, 1) << 8) + (get_byte(h, 2) << 16) FROM substr(b.body, 5, 3) h
    WHERE octet_length(h) = 3))::int, 8) END
FROM places x JOIN partitions p ON p.topic_id = x.topic_id AND p.partition = x.partition
LEFT JOIN tails t ON t.uuid = p.active
LEFT JOIN segment_totals c ON c.topic_id = p.topic_id AND c.partition = p.partition
CROSS JOIN LATERAL (SELECT COALESCE(t.end_offset, p.end_offset) AS offset) e
CROSS JOIN LATERAL (
    SELECT MIN(start_offset) AS reused FROM lineages WHERE x.lineage < p.lineage AND topic_id = p.topic_id
    AND partition = p.partition AND number > x.lineage AND start_offset < x.position) o
CROSS JOIN LATERAL (SELECT LEAST(GREATEST(COALESCE(o.reused, x.position), p.start_offset), e.offset) AS first) f
CROSS JOIN LATERAL (
    SELECT COALESCE(sum(end_offset - GREATEST(base, f.first)), 0)::bigint AS gone FROM segments WHERE c.lost > 0
    AND kind = 'lost' AND topic_id = p.topic_id AND partition = p.partition AND end_offset > f.first) g
LEFT JOIN LATERAL (
    SELECT *, GREATEST(base, f.first) AS first FROM (
        (SELECT uuid, kind, base, end_offset, length, min_ts, max_ts, false AS is_active FROM segments
        WHERE f.first < p.end_offset AND topic_id = p.topic_id AND partition = p.partition AND kind <> 'lost'
        AND end_offset > f.first AND base >= (SELECT COALESCE(MAX(base), 0) FROM segments
            WHERE topic_id = p.topic_id AND partition = p.partition AND base <= f.first) ORDER BY base LIMIT 1)
        UNION ALL
        SELECT t.uuid, 'arrows', p.end_offset, t.end_offset, t.length, t.min_ts, t.max_ts, true
        WHERE t.end_offset > GREATEST(f.first, p.end_offset)) unread ORDER BY base LIMIT 1) r ON true
LEFT JOIN LATERAL (
    SELECT * FROM batches WHERE r.kind = 'arrows' AND segment = r.uuid AND base <= r.first ORDER BY base DESC LIMIT 1
) b ON b.end_offset > r.first
ORDER BY x.partition

-- name: channel_figures
-- Whether a channel is paused, then the fields of ChannelCounts.
SELECT ch.id, ch.paused <> 0, (c.ahead + l.waiting)::bigint, l.in_flight::bigint, l.deferred::bigint, c.delivered::bigint,
c.acked::bigint, c.requeued::bigint, c.timed_out::bigint, c.returned::bigint, c.dead::bigint, c.lost::bigint
FROM channels ch, LATERAL (
    SELECT sum(GREATEST(0, COALESCE(t.end_offset, p.end_offset) - GREATEST(p.start_offset, x.fetch_offset))) AS ahead,
        sum(delivered) AS delivered, sum(acked) AS acked, sum(requeued) AS requeued, sum(timed_out) AS timed_out,
        sum(returned) AS returned, sum(dead) AS dead, sum(lost) AS lost
    FROM channel_partitions x JOIN partitions p ON p.topic_id = ch.topic_id AND p.partition = x.partition
    LEFT JOIN tails t ON t.uuid = p.active WHERE x.channel_id = ch.id) c, LATERAL (
    SELECT COALESCE(sum(pending) FILTER (WHERE consumer_id IS NOT NULL AND due_at > :now), 0) AS in_flight,
        COALESCE(sum(pending) FILTER (WHERE consumer_id IS NULL AND due_at > :now AND due_at < :never), 0) AS deferred,
        COALESCE(sum(pending) FILTER (WHERE due_at <= :now OR (consumer_id IS NULL AND due_at = :never)), 0) AS waiting
    FROM channel_leases WHERE channel_id = ch.id) l
WHERE :topic_id IN ('', ch.topic_id)

-- name: live_consumers
SELECT k.channel_id, k.id, k.host, k.pid, k.started_at, (SELECT COALESCE(sum(l.pending), 0)::bigint FROM channel_leases l
    WHERE l.channel_id = k.channel_id AND l.consumer_id = k.id AND l.due_at > :now)
FROM channel_consumers k JOIN channels ch ON ch.id = k.channel_id WHERE :topic_id IN ('', ch.topic_id)
AND EXISTS (SELECT FROM heartbeats h WHERE h.scope = 'consumer ' || k.id AND h.expires_at >= now_us())
ORDER BY k.started_at, k.id

-- name: used_bytes
-- The key of a staged file has its topic's ID, unless it is a small part of a pack.
SELECT n.id, ((SELECT COALESCE(sum(length), 0) FROM segments WHERE topic_id = n.id)
+ (SELECT COALESCE(sum(t.length), 0) FROM partitions p JOIN tails t ON t.uuid = p.active WHERE p.topic_id = n.id)
+ (SELECT COALESCE(sum(bytes), 0) FROM uploads WHERE state = 'pending' AND strpos(key, n.id) > 0))::bigint
FROM unnest(:topic_ids::text[]) n(id)
