-- name: view_names
SELECT substr(key, 6) FROM meta WHERE key > 'view ' AND key < 'view!' ORDER BY key

-- name: view_entries
SELECT key, value FROM meta WHERE key > 'view ' AND key < 'view!'
