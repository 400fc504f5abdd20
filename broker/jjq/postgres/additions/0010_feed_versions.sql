-- Keeps the versions that any release drops from the list, as the trigger in directory/sqlite.py does.
CREATE FUNCTION keep_feed_version() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO feed_versions SELECT OLD.topic_id, OLD.number, OLD.recorded_at, OLD.operation, OLD.ends, OLD.lineages, 0
    WHERE EXISTS (SELECT FROM topics WHERE id = OLD.topic_id) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
CREATE TRIGGER feeds_keep_their_versions AFTER DELETE ON versions FOR EACH ROW EXECUTE FUNCTION keep_feed_version();
