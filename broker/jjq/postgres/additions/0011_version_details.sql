-- Deletes the details of the versions that any release drops, as the trigger in directory/sqlite.py does.
CREATE FUNCTION drop_version_details() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM version_details WHERE origin = OLD.origin AND number = OLD.number;
    RETURN NULL;
END $$;
CREATE TRIGGER details_end_with_their_version AFTER DELETE ON versions FOR EACH ROW
EXECUTE FUNCTION drop_version_details();

-- Calls add_commit_version, and adds the array `details` of the change to that version. Its lock is still held then.
CREATE FUNCTION add_detailed_version(topic text, change json, writer_id text, began bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    details json := change -> 'details';
    table_id text;
BEGIN
    PERFORM add_commit_version(topic, change, writer_id, began);
    IF json_typeof(details) = 'array' THEN
        SELECT coalesce(replace(config, chr(92) || 'u', chr(92) || 'n')::json #>> '{swap,origin}', topic) INTO table_id
        FROM topics WHERE id = topic AND NOT starts_with(name, '#');
        INSERT INTO version_details
        SELECT origin, number, details ->> 0, (details ->> 1)::bigint, (details ->> 2)::bigint, (details ->> 3)::bigint,
            details ->> 4
        FROM versions WHERE origin = table_id ORDER BY number DESC LIMIT 1;
    END IF;
END $$;

CREATE OR REPLACE FUNCTION commit_files_versioned(
    request text, writer json, definitions json, files json, bodies bytea, changes json
) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
    began bigint;
    was_sent boolean;
    reply json;
BEGIN
    PERFORM share_writer_lock();
    PERFORM pg_advisory_xact_lock(tableoid::int, hashtext(coalesce('writer ' || (writer ->> 'id'), request)) | 1) FROM store;
    was_sent := EXISTS (SELECT FROM receipts WHERE id = request);
    began := now_us();
    reply := commit_files(request, writer, definitions, files, bodies);
    IF NOT was_sent AND reply ->> 'refused' IS NULL THEN
        PERFORM add_detailed_version(key, value, writer ->> 'id', began) FROM json_each(changes);
    END IF;
    RETURN reply;
END $$;
