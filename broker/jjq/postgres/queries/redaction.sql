-- name: erase_old_pages
-- The server vacuums its tables and recycles its log by itself.
SELECT 1
