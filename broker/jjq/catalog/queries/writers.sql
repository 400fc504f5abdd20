-- name: writer_batch_record
SELECT w.query_id, w.last_batch, w.updated_at, b.run, b.positions
FROM writers w JOIN writer_batches b ON b.writer_id = w.id WHERE w.id = :writer_id AND b.batch_id = :batch_id

-- name: last_batches_of_query
SELECT w.id, w.last_batch, w.updated_at, b.run, b.positions
FROM writers w JOIN writer_batches b ON b.writer_id = w.id AND b.batch_id = w.last_batch
WHERE w.query_id = :query_id ORDER BY w.last_batch DESC

-- name: last_batches_of_two_writers
SELECT w.id, w.query_id, w.last_batch, w.updated_at, b.run, b.positions
FROM writers w LEFT JOIN writer_batches b ON b.writer_id = w.id AND b.batch_id = w.last_batch
WHERE w.id IN (:first, :second)

-- name: writers_with_runs
SELECT w.id, w.query_id, w.last_batch, w.updated_at, b.run
FROM writers w LEFT JOIN writer_batches b ON b.writer_id = w.id AND b.batch_id = w.last_batch ORDER BY w.id
