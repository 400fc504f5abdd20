"""The format of keys in the table `uploads`. Several keys can refer to the same object in the bucket.

    OBJECT                                        a file that is an entire object
    OBJECT#PARTITION:START+LENGTH                 a member of a pack
    OBJECT#@TOPIC-SEGMENT                         an alias of the first
    OBJECT#PARTITION:START+LENGTH@TOPIC-SEGMENT   an alias of the second

A *pack* is an object that holds several small sealed files of one topic, end to end. A member's ID encodes its pack
and its start, so a staged file's description needs no further field.

An *alias* lets a segment of another topic use the same file. The keys of all rows of an object sort from `OBJECT` to
before `OBJECT$`, and those of a file from `FILE` to before `FILEA`.
"""

import re
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq.model import Segment, StagedFile

MEMBER_BYTES = 8 << 20  # a larger file is worth its own requests
PACK_BYTES = 64 << 20
# A member's ID is a UUID of version 8. All others have version 4.
_VERSION_INDEX = 12
_VERSION = "8"
_MEMBER_KEY = re.compile(r"([^#]+)#\d+:(\d+)\+(\d+)(?:@.*)?")


class PackMember(NamedTuple):
    pack: str  # the object's key
    start: int
    length: int

    def stored_length(self, pack_length: int) -> int:
        """Returns how many of the member's bytes are in a pack of this length, which may be truncated."""
        return max(0, min(self.length, pack_length - self.start))


def locate_member(key: str | None) -> PackMember | None:
    """Where a key's bytes are, or None if it names an entire object."""
    match = _MEMBER_KEY.fullmatch(key or "")
    return match and PackMember(match[1], int(match[2]), int(match[3]))


def object_of(key: str) -> str:
    """Returns the key of the object in the bucket that holds a key's bytes."""
    return key.partition("#")[0]


def file_of(key: str) -> str:
    """Returns the key under which a file was uploaded, which is the same for all of its aliases."""
    object_key, _, suffix = key.partition("#")
    member = suffix.partition("@")[0]
    return f"{object_key}#{member}" if member else object_key


def alias_key(key: str, topic_id: str, segment_id: str) -> str:
    """Returns the key by which another segment refers to the same file. `key` may itself be an alias."""
    object_key, _, member = file_of(key).partition("#")
    return f"{object_key}#{member}@{topic_id}-{segment_id}"


def topic_of(key: str) -> str:
    """Returns the ID of the topic whose segment or snapshot has this key. The topic may have been deleted."""
    name = key.partition("@")[2] or key.partition("/")[2]
    return name.partition("-")[0]


def stored_contents(segment: Segment) -> tuple[str, int, int]:
    """Returns a segment's file, length and checksum, which are equal for segments that share a file in a bucket."""
    return file_of(segment.key or segment.uuid), segment.length, segment.crc


def group_into_packs(files: Iterable[StagedFile]) -> list[list[StagedFile]]:
    """Groups each topic's small files into packs. Leaves out large files, and any that would be alone in a pack."""
    all_groups: list[list[StagedFile]] = []
    open_groups: dict[str, tuple[list[StagedFile], int]] = {}
    for file in files:
        if file.length <= MEMBER_BYTES:
            # The default counts as a full pack, so a topic's first file starts a new group.
            group, size = open_groups.get(file.topic_id, ([], PACK_BYTES))
            if size + file.length > PACK_BYTES:
                group = []
                size = 0
                all_groups.append(group)
            group.append(file)
            open_groups[file.topic_id] = group, size + file.length
    return [group for group in all_groups if len(group) > 1]


def as_members[File: StagedFile](files: Sequence[File]) -> list[File]:
    """Returns the files with new IDs, each of which encodes a new pack's ID and the file's position in that pack."""
    random = uuid.uuid4().hex
    pack = random[8:_VERSION_INDEX] + _VERSION + random[_VERSION_INDEX + 1 :]
    members = []
    start = 0
    for file in files:
        members.append(replace(file, uuid=f"{start ^ _mask(pack):08x}{pack}"))
        start += file.length
    return members


def member_name(file: StagedFile) -> str | None:
    """Returns the last component of a member's key, or None for a file that is not in a pack.

    The name binds the member to its topic and partition.
    """
    if file.uuid[_VERSION_INDEX : _VERSION_INDEX + 1] != _VERSION:
        return None
    pack = file.uuid[8:]
    return f"{file.topic_id}-{pack}.pack#{file.partition}:{int(file.uuid[:8], 16) ^ _mask(pack)}+{file.length}"


def _mask(pack: str) -> int:
    """Returns the XOR mask for an ID's first digits. People abbreviate IDs, so these must differ between packs too."""
    return int(pack[-8:], 16)
