-- Refuses writes to a replaced topic, also those of older versions. A swap closes the active segments, so every later
-- write has to start a segment or move a partition's end.
CREATE FUNCTION refuse_replaced() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT name FROM topics WHERE id = NEW.topic_id) LIKE '#replaced%' THEN
        -- Older versions do not retry an error of class 22.
        RAISE 'the topic was replaced, so nothing was written; open it again by its name' USING ERRCODE = '22JQ1';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER replaced_topics_are_closed BEFORE UPDATE ON partitions FOR EACH ROW
WHEN (OLD.active IS NULL AND (NEW.active IS NOT NULL OR NEW.end_offset > OLD.end_offset))
EXECUTE FUNCTION refuse_replaced();
