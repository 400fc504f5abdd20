-- Appends to several topics in one statement.

-- Calls append_batches or append_sequenced_batches with the fields of `part`. Its `resendable` lists the requests that a
-- producer may have sent before. Returns {reply, new}, where `new` lists those of them that this call has stored.
CREATE FUNCTION append_topic(part json, bodies bytea) RETURNS json LANGUAGE plpgsql AS $$
DECLARE
    request text;
    unseen text[] := '{}';
    stored text[] := '{}';
    reply json;
BEGIN
    FOR request IN SELECT json_array_elements_text(part -> 'resendable') LOOP
        IF NOT EXISTS (SELECT FROM receipts WHERE id = request) THEN
            unseen := unseen || request;
        END IF;
    END LOOP;
    IF (part ->> 'sequenced')::boolean THEN
        reply := append_sequenced_batches(part -> 'definition', part -> 'batches', bodies);
    ELSE
        reply := append_batches(part -> 'definition', (part ->> 'may_roll')::boolean, part -> 'batches', bodies);
    END IF;
    FOREACH request IN ARRAY unseen LOOP
        IF EXISTS (SELECT FROM receipts WHERE id = request) THEN
            stored := stored || request;
        END IF;
    END LOOP;
    RETURN json_build_object('reply', reply, 'new', stored);
END $$;

-- Calls append_topic for each part, with the next `length` bytes of `bodies`. A part that fails or waits for a lock is
-- rolled back alone, and its result is NULL. The timeout also rules out deadlocks between topics.
CREATE FUNCTION append_topics(parts json, bodies bytea) RETURNS json LANGUAGE plpgsql SET lock_timeout = '10ms' AS $$
DECLARE
    part json;
    start int := 1;
    results json[] := '{}';
    result json;
BEGIN
    FOR part IN SELECT json_array_elements(parts) LOOP
        BEGIN
            result := append_topic(part, substr(bodies, start, (part ->> 'length')::int));
        EXCEPTION WHEN OTHERS OR query_canceled THEN
            result := NULL;
        END;
        results := array_append(results, result);
        start := start + (part ->> 'length')::int;
    END LOOP;
    RETURN json_build_object('results', results);
END $$;
