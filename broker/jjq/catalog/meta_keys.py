"""Declares each kind of key in the table `meta`, and what a deletion, migration, repair or correction does to it."""

import enum
from typing import NewType

MetaKey = NewType("MetaKey", str)


class Owner(enum.Enum):
    """The thing whose deletion removes an entry. Its ID ends the key; a table's ID is that of its first topic."""

    STORE = "store"
    TABLE = "table"
    TOPIC = "topic"
    SUBSCRIBER = "subscriber"
    CHANNEL = "channel"
    WRITER = "writer"


class Fate(enum.Enum):
    KEEP = enum.auto()  # the new catalog, or the corrected topic's successor, has the entry too
    DROP = enum.auto()
    DERIVE = enum.auto()  # the operation computes the entry, from more than its old value


STORE, TABLE, TOPIC, SUBSCRIBER, CHANNEL, WRITER = Owner
KEEP, DROP, DERIVE = Fate


class Meta(enum.Enum):
    """Each kind has its stored form, its owner, and its fates in a migration, a repair and a correction."""

    NAMESPACE = "namespace {}", STORE, KEEP, KEEP, KEEP
    VIEW = "view {}", STORE, KEEP, DERIVE, KEEP
    DISCARDED_DRAFTS = "discarded drafts", STORE, KEEP, KEEP, KEEP
    DELETED_NAMES = "deleted names", STORE, KEEP, KEEP, KEEP
    FIRST_TABLE = "first table {}", WRITER, KEEP, KEEP, KEEP
    UNLISTED = "unlisted {}", WRITER, KEEP, KEEP, KEEP
    ACCEPTED = "accepted {}", WRITER, KEEP, DROP, KEEP
    WRITERS_LOST = "writers lost {}", STORE, KEEP, KEEP, KEEP  # by table; a repair cannot tell which tables remain
    RETIRED = "retired {}", TOPIC, KEEP, DROP, DROP  # maintenance retires the surplus again
    # Without these, maintenance wakes every replaced topic; see catalog/dormant.py.
    AWAKE = "awake {}", TOPIC, DROP, DROP, DROP
    WAKE_AT = "wake at {}", TOPIC, DROP, DROP, DROP
    DORMANT_UNDER = "dormant under {}", TABLE, DROP, DROP, KEEP
    REPLACED_USAGE = "replaced usage {}", TABLE, DROP, DROP, DERIVE  # without it, the replaced topics are measured
    DEAD_LETTERS = "dead letters {}", TOPIC, KEEP, KEEP, KEEP
    CHANNEL_DEAD_LETTERS = "channel letters {}", TOPIC, KEEP, KEEP, KEEP
    DEAD_LETTER_ROUTE = "letters {} {}", TOPIC, KEEP, KEEP, KEEP  # a redaction needs it even after the source is gone
    APPEND_ONLY = "append only {}", CHANNEL, KEEP, KEEP, KEEP
    REVIVALS = "revivals {}", CHANNEL, KEEP, KEEP, KEEP
    LAST_REVIVAL = "last revival {}", CHANNEL, KEEP, KEEP, KEEP
    LAST_DEAD_OF_CHANNEL = "last dead channel {}", CHANNEL, KEEP, KEEP, KEEP
    LAST_DEAD_OF_PIPE = "last dead pipe {}", STORE, KEEP, DROP, KEEP  # `PipeCatalog.drop` removes it
    LAST_DEAD_OF_WRITER = "last dead writer {}", WRITER, KEEP, KEEP, KEEP
    SWITCHES = "follows {}", SUBSCRIBER, KEEP, KEEP, KEEP
    SEEKS = "seeks {}", SUBSCRIBER, DROP, DROP, KEEP  # it fences only open handles
    RELEASED = "released {}", TABLE, KEEP, KEEP, KEEP  # see catalog/released_names.py
    THINNED = "thinned", STORE, KEEP, KEEP, KEEP  # see engine/maintenance/thinning.py
    # These hold offsets, which a repair may reuse.
    ASLEEP = "asleep:{}", SUBSCRIBER, KEEP, DROP, KEEP
    STREAM_STATE = "stream state {}", SUBSCRIBER, KEEP, DROP, KEEP
    PROGRESS = "progress {}", WRITER, KEEP, DROP, KEEP
    FAILURE = "failure {}", WRITER, KEEP, DROP, KEEP
    FAILED_START = "failed start {}", STORE, KEEP, DROP, KEEP
    EXPORTS = "exports {}", TABLE, KEEP, DROP, KEEP
    RESET_STREAM = "reset stream {}", TABLE, KEEP, DROP, KEEP
    OVERWRITES = "overwrites {}", TOPIC, KEEP, DROP, DROP
    TRIMMED = "trimmed {}", TOPIC, KEEP, DROP, DROP
    LAST_LOAD = "last load {}", TOPIC, KEEP, DROP, DROP
    TOMBSTONES = "tombstones", STORE, KEEP, DROP, KEEP
    # These describe one store's files and bucket.
    COLD_STORE = "cold_store", STORE, DERIVE, DERIVE, KEEP
    COLD_GRACE = "cold_grace_us", STORE, KEEP, DERIVE, KEEP
    COLD_WARNING = "cold_warning", STORE, DROP, DROP, KEEP
    COLD_TOPICS = "cold_topics", STORE, DROP, DROP, KEEP
    COLD_NAMES = "cold_names", STORE, DROP, DROP, KEEP
    VACUUMED_OBJECTS = "vacuumed objects {}", TABLE, DROP, DROP, KEEP  # only 0.18.0 and earlier wrote it
    BACKUP = "backup", STORE, DROP, KEEP, KEEP
    PROVENANCE = "provenance", STORE, DROP, DERIVE, KEEP
    MAINTENANCE = "maintenance", STORE, DROP, DROP, KEEP
    SMALL_BATCHES = "small_batches", STORE, DROP, DROP, KEEP
    REMAINING_MANIFESTS = "kept_manifests", STORE, DROP, DROP, KEEP
    WRITER_RESET = "writer_reset", STORE, DROP, DROP, KEEP
    SWEPT_WRITER_RESET = "swept_writer_reset", STORE, DROP, DROP, KEEP
    # Only a shared store has these, and its catalog is never rebuilt.
    ADDITION = "addition {}", STORE, DERIVE, DROP, KEEP
    TOKENS = "tokens", STORE, DERIVE, DROP, KEEP
    IMPORTING = "importing", STORE, DERIVE, DROP, KEEP
    MIGRATION = "migration", STORE, DERIVE, DROP, KEEP
    OWNERSHIP = "ownership", STORE, DERIVE, DROP, KEEP
    FAILOVERS = "failovers", STORE, DROP, DROP, KEEP

    def __init__(self, form: str, owner: Owner, migration: Fate, repair: Fate, correction: Fate) -> None:
        self.form = form
        self.owner = owner
        self.migration = migration
        self.repair = repair
        self.correction = correction

    def key(self, *ids: object) -> MetaKey:
        return MetaKey(self.form.format(*ids))


def _is_owned_sql(kind: Meta, ids: str) -> str:
    """The SQL condition for the entries whose owners are the column `id` of a query."""
    if "%" in (prefix := kind.form.removesuffix("{}").format("%")):
        return f"(key LIKE '{prefix}%' AND EXISTS (SELECT 1 FROM ({ids}) o WHERE key LIKE '{prefix}' || o.id))"  # noqa: S608
    return f"key IN (SELECT '{prefix}' || o.id FROM ({ids}) o)"  # noqa: S608


def statements() -> dict[str, str]:
    """Returns the SQL statements, by name, that keep or drop `meta` entries as the members of `Meta` declare."""
    is_kind = {kind: f"key LIKE '{kind.key('%', '%')}'" for kind in Meta}
    ids = {owner: f"SELECT id FROM {owner.value}s" for owner in (TOPIC, SUBSCRIBER, CHANNEL, WRITER)}  # noqa: S608
    in_topic = {owner: f"{ids[owner]} WHERE topic_id = :topic_id" for owner in (SUBSCRIBER, CHANNEL)}
    in_topic[TOPIC] = "SELECT CAST(:topic_id AS TEXT) AS id"
    is_migrated = " OR ".join(is_kind[kind] for kind in Meta if kind.migration is KEEP)
    is_repaired = " OR ".join(is_kind[kind] for kind in Meta if kind.repair is KEEP)
    is_copied = " OR ".join(is_kind[kind] for kind in Meta if kind.correction is KEEP and kind.owner is TOPIC)
    of_topic = " OR ".join(_is_owned_sql(kind, in_topic[kind.owner]) for kind in Meta if kind.owner in in_topic)
    is_orphan = " OR ".join(
        f"{is_kind[kind]} AND NOT {_is_owned_sql(kind, ids[kind.owner])}" for kind in Meta if kind.owner in ids
    )
    select = "SELECT key, value FROM meta WHERE "
    delete = "DELETE FROM meta WHERE "
    copy = "INSERT INTO meta (key, value) SELECT replace(key, :old, :new), value FROM meta WHERE "
    return {
        "migrated_meta": select + is_migrated,
        "drop_migrated_meta": delete + is_migrated,
        "repaired_meta": select + is_repaired,
        "drop_lost_meta": delete + is_orphan,
        "drop_topic_meta": delete + of_topic,
        "copy_topic_meta": f"{copy}({is_copied}) AND key LIKE '%' || :old || '%' ON CONFLICT DO NOTHING",
    }


def keys_owned_by(owner: Owner, owner_id: object) -> list[dict[str, MetaKey]]:
    """The values for `drop_meta` when an owner is deleted. A topic needs `drop_topic_meta` instead."""
    return [{"key": kind.key(owner_id)} for kind in Meta if kind.owner is owner]
