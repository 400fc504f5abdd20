-- These replace two functions of 0011_version_details, and also cover the table version_user_metadata.
CREATE OR REPLACE FUNCTION drop_version_details() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM version_details WHERE origin = OLD.origin AND number = OLD.number;
    DELETE FROM version_user_metadata WHERE origin = OLD.origin AND number = OLD.number;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION add_detailed_version(topic text, change json, writer_id text, began bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    details json := change -> 'details';
    table_id text;
BEGIN
    PERFORM add_commit_version(topic, change, writer_id, began);
    IF json_typeof(details) = 'array' THEN
        SELECT coalesce(replace(config, chr(92) || 'u', chr(92) || 'n')::json #>> '{swap,origin}', topic) INTO table_id
        FROM topics WHERE id = topic AND NOT starts_with(name, '#');
        WITH added AS (
            INSERT INTO version_details
            SELECT origin, number, details ->> 0, (details ->> 1)::bigint, (details ->> 2)::bigint,
                (details ->> 3)::bigint, details ->> 4
            FROM versions WHERE origin = table_id ORDER BY number DESC LIMIT 1
            RETURNING origin, number)
        INSERT INTO version_user_metadata SELECT origin, number, details ->> 5 FROM added WHERE details ->> 5 IS NOT NULL;
    END IF;
END $$;
