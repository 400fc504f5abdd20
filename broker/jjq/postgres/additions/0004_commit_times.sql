-- Records when staged and uploaded files become visible, as catalog/commit_times.py does for a directory.
--
-- The functions that add such files keep their names, so that the writes of older versions are recorded too.

-- `files` is a JSON array of topic_id, partition, base and min_ts. The caller has added them, and holds their partitions.
CREATE FUNCTION add_commit_time(files json) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    clock bigint := now_us();
    due text[];
    topic text;
BEGIN
    WITH parts AS (
        SELECT f.topic_id, f.partition, min(f.base) AS base, min(f.min_ts) AS min_ts
        FROM json_to_recordset(files) AS f(topic_id text, partition bigint, base bigint, min_ts bigint) GROUP BY 1, 2),
    tables AS (
        SELECT topic_id, min(min_ts) AS min_ts, json_object_agg(partition, base) AS offsets,
            max((SELECT greatest(p.prefix_max_ts, (SELECT t.prefix_max_ts FROM tails t WHERE t.uuid = p.active))
                FROM partitions p WHERE p.topic_id = parts.topic_id AND p.partition = parts.partition)) AS max_ts
        FROM parts GROUP BY 1),
    timed AS (
        SELECT tables.*, (SELECT max(c.committed_at) FROM commit_times c WHERE c.topic_id = tables.topic_id) AS previous
        FROM tables WHERE (
            SELECT config ~ '"key": \[|"cleanup_policy": "compact"' AND config !~ '"timestamps": "producer"'
            FROM topics WHERE id = tables.topic_id)),
    moment AS (SELECT greatest(clock, max(max_ts), max(previous)) AS us FROM timed),
    added AS (INSERT INTO commit_times SELECT topic_id, us, us - min_ts, offsets::text FROM timed, moment)
    SELECT array_agg(topic_id) INTO due FROM timed WHERE previous / 3600000000 < clock / 3600000000;
    -- A topic's first commit in each hour forgets those from before its remaining records.
    FOREACH topic IN ARRAY coalesce(due, '{}') LOOP
        DELETE FROM commit_times WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM commit_times WHERE topic_id = topic AND committed_at < (
                SELECT min(least(
                    (SELECT s.min_ts FROM segments s WHERE s.topic_id = topic AND s.partition = p.partition
                        ORDER BY s.base LIMIT 1),
                    (SELECT t.min_ts FROM tails t WHERE t.uuid = p.active)))
                FROM partitions p WHERE p.topic_id = topic)
            FOR UPDATE SKIP LOCKED));
    END LOOP;
END $$;

ALTER FUNCTION commit_files(text, json, json, json, bytea) RENAME TO link_committed_files;
CREATE FUNCTION commit_files(request text, writer json, definitions json, files json, bodies bytea) RETURNS json
LANGUAGE plpgsql AS $$
DECLARE
    was_sent boolean;
    reply json;
BEGIN
    PERFORM share_writer_lock();
    PERFORM pg_advisory_xact_lock(tableoid::int, hashtext(coalesce('writer ' || (writer ->> 'id'), request)) | 1) FROM store;
    was_sent := EXISTS (SELECT FROM receipts WHERE id = request);
    reply := link_committed_files(request, writer, definitions, files, bodies);
    IF NOT was_sent AND reply ->> 'refused' IS NULL THEN
        PERFORM add_commit_time(json_agg(placed)) FROM (
            SELECT f.*, (SELECT base FROM receipts WHERE id = 'file ' || f.uuid) AS base
            FROM json_to_recordset(files) AS f(topic_id text, partition bigint, uuid text, min_ts bigint)) placed;
    END IF;
    RETURN reply;
END $$;

ALTER FUNCTION append_files(text, bigint, bigint, text, bigint, json) RENAME TO link_appended_files;
CREATE FUNCTION append_files(topic text, number bigint, among bigint, request text, first_ts bigint, files json)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    was_sent boolean;
    result bigint[];
BEGIN
    PERFORM lock_writer(hashtext(topic || number::text) | 1);
    was_sent := EXISTS (SELECT FROM receipts WHERE id = request);
    result := link_appended_files(topic, number, among, request, first_ts, files);
    IF NOT was_sent AND result IS NOT NULL THEN
        PERFORM add_commit_time(json_build_array(
            json_build_object('topic_id', topic, 'partition', number, 'base', result[1], 'min_ts', first_ts)));
    END IF;
    RETURN result;
END $$;
