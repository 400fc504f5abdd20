-- name: lock_for_commit
lock_for_commit(:writer, :files::json)
