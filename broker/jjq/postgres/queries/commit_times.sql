-- name: clock_and_writers
-- A write locks a row of one of these tables before it reads the clock. Unlike a row lock, this needs no privilege.
SELECT now_us(), ARRAY(
    SELECT DISTINCT virtualtransaction FROM pg_locks
    WHERE mode IN ('RowShareLock', 'RowExclusiveLock') AND pid IS DISTINCT FROM pg_backend_pid()
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND relation IN (
        SELECT oid FROM pg_class WHERE relname IN ('tails', 'partitions')
        AND relnamespace = (SELECT c.relnamespace FROM store s JOIN pg_class c ON c.oid = s.tableoid)))
