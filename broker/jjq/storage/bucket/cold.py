"""A store's location in object storage: its settings, its ownership, and the collection of dead objects.

Copies of a store have the same ID and therefore the same keys. Only the owner may change the bucket. A store is the
owner if it is still at the home that its catalog records, and the catalog's token matches the `owner` object.
"""

import json
import uuid
from collections.abc import Callable
from typing import NamedTuple, Protocol

from jjq.base.checks import MAX_INT
from jjq.base.clock import MINUTE_US, parse_duration
from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.config import Duration
from jjq.errors import Hint, InvalidArgument, ObjectStoreUnavailable, StoreFormat
from jjq.format.metadata_json import to_json
from jjq.model import StagedFile
from jjq.storage.bucket import object_url, packs
from jjq.storage.bucket.object_store import OWNER, ObjectStore
from jjq.storage.reused_files import ReusedFile

GRACE_US = 86_400_000_000  # the default of `ColdStore.grace_us`
GRACE = Meta.COLD_GRACE.key()  # key in the catalog's meta table, in jjq.json and in archived topic files
DATA = "data"
OBJECTS = "objects"
TOPICS = "topics"
SIDECAR = ".json"  # appended to an object's key
ABANDONED = "abandoned.json"  # lists the segments that the owner did not know when it took over
SETTINGS = Meta.COLD_STORE.key()  # key in the catalog's meta table and in jjq.json
_WARNING = Meta.COLD_WARNING.key()
COLLECTED_AT_ONCE = 512
_NO_OWNER = "the bucket, the prefix or this object does not exist"


class ColdSettings(NamedTuple):
    url: str
    store_id: str  # kept here because repair may give the store a new ID
    home: str
    token: str

    def objects(self) -> ObjectStore:
        return ObjectStore(object_url.join(self.url, self.store_id))


def segment_key(topic_id: str, partition: int, attempt: str) -> str:
    """Returns the object key of a segment. `attempt` is a random ID.

    Keys are flat, because on Azure every delete leaves a marker for its directory.
    """
    return f"{DATA}/{topic_id}-{partition}-{attempt}.arrow"


def staged_key(file: StagedFile) -> str:
    if isinstance(file, ReusedFile) and file.key is not None:
        return file.key
    name = packs.member_name(file)
    return segment_key(file.topic_id, file.partition, file.uuid) if name is None else f"{DATA}/{name}"


def object_key(digest: str, attempt: str) -> str:
    return f"{OBJECTS}/{digest}-{attempt}"


def digest_of(key: str) -> str | None:
    """Returns the digest in a large object's key, or None for any other key."""
    folder, _, name = key.partition("/")
    return name.partition("-")[0] if folder == OBJECTS else None


class CopyDetector(Protocol):
    """Finds copies of a store that have the same home."""

    def detect_copy(self, objects: ObjectStore, token: str, *, renew: bool) -> str | None:
        """Says why this store may be a copy. Only with `renew` does it write, so that other copies can notice it."""


class ColdStore:
    """Manages a store's bucket, as `Context.cold`.

    `home` returns a text that differs between a store and most of its copies.
    """

    def __init__(
        self, catalog: Catalog, store_id: str, home: Callable[[], str], copy_detector: CopyDetector | None = None
    ) -> None:
        self._catalog = catalog
        self._store_id = store_id
        self._home = home
        self._copy_detector = copy_detector
        self._recent_settings: ColdSettings | None = None

    def settings(self) -> ColdSettings | None:
        text = self._catalog.meta(SETTINGS)
        settings = self._recent_settings = None if text is None else ColdSettings(**json.loads(text))
        return settings

    def is_set(self) -> bool:
        """Whether there is a cold store. Once there is, the answer needs no query."""
        return (self._recent_settings or self.settings()) is not None

    def save(self, settings: ColdSettings) -> None:
        self._catalog.set_meta(SETTINGS, json.dumps(settings._asdict()))
        self._recent_settings = settings

    def grace_us(self) -> int:
        """How long an object outlives its records, so that backups of the catalog stay readable."""
        return int(self._catalog.meta(GRACE) or GRACE_US)

    def set_grace(self, period: Duration) -> None:
        """See `Store.set_cold_grace`."""
        grace_us = parse_duration(period, "the grace period") or GRACE_US
        if grace_us < MINUTE_US:  # probably a number of days
            raise InvalidArgument(f"the grace period must be at least a minute, such as '8 days', not {period!r}")
        if not self.is_set():
            hint = Hint("call store.set_cold_store(url) first", cli="run `jjq cold set URL` first")
            raise InvalidArgument("no cold store is set", hint=hint)
        self._catalog.set_meta(GRACE, str(grace_us))

    def _require_settings(self) -> ColdSettings:
        if (settings := self.settings()) is None:
            raise StoreFormat("the catalog does not say where the cold store is; run `jjq cold set URL`")
        return settings

    def objects(self) -> ObjectStore:
        """The store's objects. Makes no request. Raises StoreFormat if no cold store is set."""
        return self._require_settings().objects()

    def recent_objects(self) -> ObjectStore:
        """Like `objects`, at the address that this process saw last. It saves a query, but is safe only for reads."""
        return (self._recent_settings or self._require_settings()).objects()

    def configure(self, url: object, *, adopt: bool = False) -> None:
        """Checks access to `url`, claims it and saves it. `adopt` takes it over from another copy of the store."""
        old_settings = self.settings()
        store_id = self._store_id if old_settings is None else old_settings.store_id
        home = self._home()
        # The first token is not random, so that processes that set the same URL at once agree on it.
        new_settings = ColdSettings(object_url.check_url(url), store_id, home, uuid.uuid4().hex if adopt else home)
        objects = new_settings.objects()
        owner = _read_owner(objects)
        is_moved = old_settings is None or old_settings.url != new_settings.url
        if owner is None and "live" in self._catalog.uploads.totals():
            if is_moved:
                raise InvalidArgument(
                    f"the store's archived records are not in {objects.location('')}; copy all its objects there first"
                )
            # Do not write a new owner object, or an unmounted or recreated bucket would look like lost records.
            if not adopt:
                raise objects.unavailable("read", OWNER, _NO_OWNER)
        if is_moved and old_settings is not None:
            self._check_copied(old_settings.objects(), objects)
        if owner is not None and old_settings is not None and not adopt:
            if is_moved and old_settings.home == home:
                _check_access(objects)
            self.save(old_settings._replace(url=new_settings.url))  # another address for the same objects
            return
        if owner is not None and owner.get("home") != new_settings.home and not adopt:
            raise InvalidArgument(
                f"{objects.location('')} belongs to another copy of this store",
                hint=Hint(
                    "use another prefix, or pass adopt=True if that copy is gone",
                    cli="use another prefix, or pass --adopt if that copy is gone",
                ),
            )
        objects.put(OWNER, json.dumps({"home": new_settings.home, "token": new_settings.token}).encode())
        _check_access(objects)
        if adopt:
            self._record_abandoned(objects)
        if self._copy_detector is not None:
            self._copy_detector.detect_copy(objects, new_settings.token, renew=True)
        self.save(new_settings)
        self.set_warning(None)

    def _check_copied(self, old_store: ObjectStore, new_store: ObjectStore) -> None:
        """Refuses an incomplete copy of the bucket, in which records would appear to be lost."""
        if "live" not in self._catalog.uploads.totals():
            return
        try:
            sizes = _list_sizes(old_store)
        except ObjectStoreUnavailable:  # the old bucket is unreachable, so there is nothing to compare with
            return
        differences = sizes.items() - _list_sizes(new_store).items()
        known_keys = self._known_keys()
        if missing_keys := [key for key, _ in differences if key.removesuffix(SIDECAR) in known_keys]:
            raise InvalidArgument(
                f"{new_store.location(min(missing_keys))} is missing or incomplete ({len(missing_keys)} in all); "
                f"copy everything from {old_store.location('')} first"
            )

    def _record_abandoned(self, objects: ObjectStore) -> None:
        """Lists the uploaded segments that this store does not know in the `ABANDONED` object.

        An adopted backup reuses the offsets of later uploads, so a restore must be able to tell the two apart.
        """
        described_keys = {key.removesuffix(SIDECAR) for key in objects.list(DATA) if key.endswith(SIDECAR)}
        keys = sorted(described_keys - self._known_keys())
        if keys or objects.size(ABANDONED) is not None:
            objects.put(ABANDONED, to_json({"keys": keys}))

    def warning(self) -> str | None:
        """What went wrong when maintenance last used the bucket. Makes no request."""
        return self._catalog.meta(_WARNING) or None

    def set_warning(self, text: str | None) -> None:
        if text != self.warning():
            self._catalog.set_meta(_WARNING, text or "", durable=False)

    def ownership_problem(self, *, renew: bool = False) -> str | None:
        """Says why this store must not change the bucket, or returns None. Raises ObjectStoreUnavailable.

        With `renew`, which maintenance passes, the check also writes, so that other copies can notice this store.
        """
        settings = self._require_settings()
        objects = settings.objects()
        owner = _read_owner(objects)
        if owner is None:
            raise objects.unavailable("read", OWNER, _NO_OWNER)
        if settings.home != self._home():
            cause = "this store was copied, moved or restored"
        elif settings.token != owner.get("token"):
            cause = "another copy of this store has taken over"
        elif self._copy_detector is not None and (
            doubt := self._copy_detector.detect_copy(objects, settings.token, renew=renew)
        ):
            cause = doubt
        else:
            return None
        return (
            f"{cause}, so maintenance leaves {objects.location('')} unchanged; "
            f"if no other copy is in use, run `jjq cold adopt`"
        )

    def find_problem(self, *, renew: bool = False) -> str | None:
        """Contacts the bucket, if there is one, and says why maintenance cannot use it."""
        try:
            return self.ownership_problem(renew=renew) if self.settings() else None
        except ObjectStoreUnavailable as error:
            return error.message

    def collect(self, before: int, *, sidecars: bool = False, only: Callable[[str], bool] | None = None) -> int:
        """Deletes some objects that have been dead since `before`, if this store owns them. Returns their number.

        With `only`, it deletes all the objects whose keys that accepts, and no others.
        """
        if only is None:
            keys = self._catalog.uploads.dead_keys(before, COLLECTED_AT_ONCE)
        else:
            keys = list(filter(only, self._catalog.uploads.dead_keys(before, MAX_INT)))
        if not keys or self.ownership_problem(renew=True):
            return 0
        objects = self.objects()
        if sidecars:  # first, so that a restore never finds a sidecar without its data
            objects.delete_many(key + SIDECAR for key in keys)
        objects.delete_many(keys)
        self._catalog.uploads.drop(keys)
        return len(keys)

    def _known_keys(self) -> set[str]:
        return set(map(packs.object_of, self._catalog.uploads.all_keys()))

    def list_unknown_objects(self) -> list[str]:
        """Returns the locations of objects that have no catalog row. They are never deleted."""
        objects = self.objects()
        known_keys = self._known_keys()
        sizes = _list_sizes(objects)
        known_keys |= self._known_keys()  # rows may have come and gone during the listing
        return [objects.location(key) for key in sorted(sizes) if key.removesuffix(SIDECAR) not in known_keys]


def _list_sizes(objects: ObjectStore) -> dict[str, int | None]:
    return objects.list(DATA) | objects.list(OBJECTS)


def _check_access(objects: ObjectStore) -> None:
    probe = f"probe-{uuid.uuid4().hex}"
    objects.put(probe, b"jjq")
    objects.get(probe)
    objects.delete(probe)


def _read_owner(objects: ObjectStore) -> dict[str, str] | None:
    """Reads the `owner` object. Returns None if it is missing, and an empty dict if it is damaged."""
    try:
        return dict(json.loads(objects.get(OWNER)))
    except FileNotFoundError:
        return None
    except ValueError, TypeError:
        return {}
