"""The tables, indexes and triggers that a SQLite catalog gains without a new format number."""

import re
import sqlite3

from jjq.catalog.statements import additions

# A shared store has neither of these tables.
_DIRECTORY_TABLES = """
CREATE TABLE IF NOT EXISTS plain_lengths (
    length INTEGER NOT NULL, meta_crc INTEGER NOT NULL, plain_length INTEGER NOT NULL, PRIMARY KEY (length, meta_crc)
);
CREATE TABLE IF NOT EXISTS snapshot_bitmaps (uuid TEXT PRIMARY KEY, log_bytes INTEGER NOT NULL);"""
ADDITIONS = re.sub(r"--[^\n]*", "", "\n".join([*additions().values(), _DIRECTORY_TABLES]))
# Refuses writes to a replaced topic, also those of older versions, which report any such error as damage. A swap closes
# the active files, so every later write has to start a file or move a partition's end.
REPLACED_MESSAGE = "the topic was replaced, so nothing was written; open it again by its name"
_REPLACED_TRIGGER = f"""
CREATE TRIGGER IF NOT EXISTS replaced_topics_are_closed BEFORE UPDATE ON partitions
WHEN OLD.active IS NULL AND (NEW.active IS NOT NULL OR NEW.end_offset > OLD.end_offset)
AND (SELECT name FROM topics WHERE id = NEW.topic_id) LIKE '#replaced%'
BEGIN SELECT RAISE(ABORT, '{REPLACED_MESSAGE}. No repair is needed'); END"""  # noqa: S608 - a constant
# SQLite enforces foreign keys only for connections that ask. A trigger also covers the deletes of older versions.
_STATISTICS_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS statistics_end_with_their_file AFTER DELETE ON segments
BEGIN DELETE FROM file_statistics WHERE uuid = OLD.uuid; END"""
_FEED_VERSIONS_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS feeds_keep_their_versions AFTER DELETE ON versions
WHEN EXISTS (SELECT 1 FROM topics WHERE id = OLD.topic_id)
BEGIN INSERT OR IGNORE INTO feed_versions
VALUES (OLD.topic_id, OLD.number, OLD.recorded_at, OLD.operation, OLD.ends, OLD.lineages, 0); END"""
_VERSION_DETAILS_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS details_end_with_their_version AFTER DELETE ON versions
BEGIN DELETE FROM version_details WHERE origin = OLD.origin AND number = OLD.number; END"""
_USER_METADATA_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS user_metadata_ends_with_its_version AFTER DELETE ON versions
BEGIN DELETE FROM version_user_metadata WHERE origin = OLD.origin AND number = OLD.number; END"""
_BITMAPS_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS bitmaps_end_with_their_snapshot AFTER DELETE ON snapshots
BEGIN DELETE FROM snapshot_bitmaps WHERE uuid = OLD.uuid; END"""
_OBJECT_LINKS_TRIGGER = """
CREATE TRIGGER IF NOT EXISTS objects_keep_their_last_topic AFTER DELETE ON object_references
WHEN OLD.topic_id <> '' AND NOT EXISTS (SELECT 1 FROM object_references WHERE hash = OLD.hash)
BEGIN INSERT OR IGNORE INTO object_links VALUES (OLD.hash, OLD.topic_id); END"""
TRIGGERS = (
    _REPLACED_TRIGGER,
    _STATISTICS_TRIGGER,
    _FEED_VERSIONS_TRIGGER,
    _VERSION_DETAILS_TRIGGER,
    _USER_METADATA_TRIGGER,
    _BITMAPS_TRIGGER,
    _OBJECT_LINKS_TRIGGER,
)


def missing_additions(connection: sqlite3.Connection) -> list[str]:
    """The statements that create the added tables and indexes which this catalog lacks."""
    existing_names = {name for (name,) in connection.execute("SELECT name FROM sqlite_master").fetchall()}
    named_statements = ((re.search(r"IF NOT EXISTS (\w+)", sql), sql) for sql in [*ADDITIONS.split(";"), *TRIGGERS])
    return [statement for name, statement in named_statements if name and name[1] not in existing_names]
