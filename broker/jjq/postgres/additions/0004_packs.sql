-- The live parts of packs, which are few: compaction soon replaces most. A store of format 1 has none.
CREATE INDEX uploads_packed ON uploads (key) WHERE state = 'live' AND strpos(key, '#') > 0;
