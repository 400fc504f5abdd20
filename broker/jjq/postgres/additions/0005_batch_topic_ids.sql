-- Adds the topic's ID to each offset range of a writer's batch. Older versions read only the first two elements.
CREATE OR REPLACE FUNCTION committed_positions(files json) RETURNS json LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        WITH placed AS (
            SELECT f.*, (SELECT base FROM receipts WHERE id = 'file ' || f.uuid) AS base
            FROM json_to_recordset(files) AS f(topic text, topic_id text, partition bigint, uuid text, "rows" bigint)),
        spans AS (
            SELECT topic, partition, json_build_array(min(base), max(base + "rows"), min(topic_id)) AS span
            FROM placed GROUP BY 1, 2),
        by_topic AS (SELECT topic, json_object_agg(partition, span) AS spans FROM spans GROUP BY 1)
        SELECT coalesce(json_object_agg(topic, spans), '{}') FROM by_topic);
END $$;
