-- Links a large object to its last topic, as the trigger in directory/sqlite_additions.py does.
CREATE FUNCTION link_released_objects() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO object_links SELECT DISTINCT hash, topic_id FROM released r
    WHERE topic_id <> '' AND NOT EXISTS (SELECT FROM object_references other WHERE other.hash = r.hash)
    ORDER BY 1, 2 ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
CREATE TRIGGER objects_keep_their_last_topic AFTER DELETE ON object_references REFERENCING OLD TABLE AS released
FOR EACH STATEMENT EXECUTE FUNCTION link_released_objects();
