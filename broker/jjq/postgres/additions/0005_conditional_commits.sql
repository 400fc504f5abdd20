-- Takes the locks of commit_files, in its order, so that a condition can be checked first. `files` are sorted.
CREATE FUNCTION lock_for_commit(writer text, files json) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
    f record;
BEGIN
    PERFORM pg_advisory_xact_lock(tableoid::int, hashtext('writer ' || writer) | 1) FROM store WHERE writer IS NOT NULL;
    FOR f IN SELECT * FROM json_to_recordset(files) AS (topic_id text, partition bigint) LOOP
        PERFORM lock_end(f.topic_id, f.partition);
    END LOOP;
    RETURN '{}';
END $$;
