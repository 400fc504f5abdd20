"""The `waiting` file, through which processes that push to one partition share a sync.

A waiting process puts its value in its slot. The lock holder writes all such values with one sync. Before writing the
index entry, it copies that entry and its position into each slot. A value is committed exactly if that entry is in the
index, so the outcome is known even if the lock holder dies.

See docs/decisions/0027 for the reasons and docs/internals/file-format.md for the layout.
"""

import contextlib
import os
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from jjq.base.interrupts import despite_interrupts
from jjq.format.codec import ENTRY_SIZE, crc32c
from jjq.format.requests import OneValue
from jjq.format.stream import stream_paths
from jjq.system import files, platform
from jjq.system.posix import F_RDLCK, F_UNLCK, fcntl

NAME = "waiting"
SLOTS = 64
SLOT_BYTES = 4096
# A lock on one of the first 64 bytes claims that slot. The partition's lock holder locks one of the next 64 for the
# duration of its write, called a round, and other processes wait on that byte.
_SLOT_LOCKS = [platform.byte_lock(number) for number in range(SLOTS)]
_BEGIN = [platform.byte_lock(SLOTS + number) for number in range(SLOTS)]
_AWAIT = [platform.byte_lock(SLOTS + number, F_RDLCK) for number in range(SLOTS)]
END_ROUND = platform.byte_lock(SLOTS, F_UNLCK, SLOTS)
# The request number of each slot (0 for none). The next byte identifies the latest round.
NUMBERS = struct.Struct(f"<{SLOTS}Q")
_NUMBER = struct.Struct("<Q")
# number, active file, position in its index, offset, timestamp, the entry; then the CRC
ANSWER = struct.Struct(f"<Q16sQQq{ENTRY_SIZE}s")
# number, `partition_count`, key length or _NO_KEY, value length, CRC; then the key and value
REQUEST = struct.Struct("<QIIII")
_REQUEST_FIELDS = struct.Struct("<QIII")
_NO_KEY = (1 << 32) - 1
REQUEST_AT = 256  # in a slot
_KEY_AT = REQUEST_AT + REQUEST.size
MAX_REQUEST_BYTES = SLOT_BYTES - _KEY_AT  # of a key and a value


class PeerAnswer(NamedTuple):
    """The index entry that will commit a value, its location, and the value's offset and timestamp."""

    number: int
    uuid: bytes
    position: int
    offset: int
    ts: int
    entry: bytes


class PeerRequest(OneValue):
    """A request from another process."""

    __slots__ = ("number", "slot")

    def __init__(self, slot: int, number: int, value: bytes, partition_count: int, key: bytes | None) -> None:
        super().__init__(value, partition_count, key)
        self.slot = slot
        self.number = number


def _slot_position(slot: int) -> int:
    return (1 + slot) * SLOT_BYTES


class PeerSync:
    """One process's handle on a partition's `waiting` file, which is created if missing."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.fd = files.open_lock(directory / NAME)
        self._slot = -1
        self._request_number = int.from_bytes(os.urandom(7), "little")  # random, so that stale answers do not match
        self._has_pending_request = False

    def close(self) -> None:
        # Clear the descriptor first, so that a retry after an interrupt cannot close a reused number.
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            files.close(fd)

    def claim_slot_locked(self) -> None:
        """Claim a slot. Without a free slot or disk space, this process keeps writing its own values."""
        if self._slot >= 0:
            return
        for slot in range(SLOTS):
            if platform.byte_is_locked(self.fd, slot):
                continue
            with contextlib.suppress(OSError):
                # Clear the slot before claiming it, or its previous owner's request would become valid again.
                self._set_request_number(slot, 0)
                fcntl.fcntl(self.fd, platform.LOCK_TRY, _SLOT_LOCKS[slot])
                self._slot = slot
            return

    def ask(self, value: bytes, partition_count: int, key: bytes | None = None) -> bool:
        """Ask the lock holder to write a value, by putting it in this process's slot of the `waiting` file.

        Returns False if this process has no slot, the value does not fit, or the write fails.
        """
        payload = value if key is None else key + value
        if self._slot < 0 or len(payload) > MAX_REQUEST_BYTES:
            return False
        self._request_number += 1
        fields = self._request_number, partition_count, _NO_KEY if key is None else len(key), len(value)
        head = REQUEST.pack(*fields, crc32c(payload, crc32c(_REQUEST_FIELDS.pack(*fields))))
        try:
            files.pwrite(self.fd, head + payload, _slot_position(self._slot) + REQUEST_AT)
        except OSError:
            return False
        self._has_pending_request = True
        # Count the request as published even after an OSError, which a signal handler may raise after the write.
        with contextlib.suppress(OSError):
            self._set_request_number(self._slot, self._request_number)
        return True

    def withdraw(self) -> None:
        """Cancel the request. Unless the caller holds the partition lock, the current round may still write it."""
        if self._has_pending_request:
            try:
                self._set_request_number(self._slot, 0)
            except OSError:  # give up the slot instead: requests in unclaimed slots are skipped
                fcntl.fcntl(self.fd, platform.LOCK_TRY, platform.byte_lock(self._slot, F_UNLCK))
                self._slot = -1
            self._has_pending_request = False

    def leave(self) -> None:
        """Withdraw despite interrupts, so that an abandoned value is not written later."""
        try:
            self.withdraw()
        except BaseException:
            despite_interrupts(self.withdraw)
            raise

    def _set_request_number(self, slot: int, number: int) -> None:
        files.pwrite(self.fd, _NUMBER.pack(number), slot * _NUMBER.size)

    def await_round(self) -> int:
        """Wait for the lock holder's current write (its round) to end. Returns the round's number, or -1 if none.

        Waiting takes a byte lock, which the caller must release with END_ROUND even after an interrupt.
        """
        number = self._last_round()
        if number >= 0:
            fcntl.fcntl(self.fd, platform.LOCK_WAIT, _AWAIT[number])
            fcntl.fcntl(self.fd, platform.LOCK_TRY, END_ROUND)
        return number

    def _last_round(self) -> int:
        fields = self._read(1, NUMBERS.size)
        return fields[0] % SLOTS if fields else -1

    def _read(self, length: int, position: int) -> bytes:
        """Read bytes, treating an unreadable file as empty so that processes fall back to the lock."""
        try:
            return files.peek(self.fd, length, position)
        except OSError:
            return b""

    def answer(self) -> PeerAnswer | None:
        """The unconfirmed answer to this process's request, if any. Raises OSError."""
        answer_bytes = files.peek(self.fd, ANSWER.size + 4, _slot_position(self._slot))
        stored_crc = int.from_bytes(answer_bytes[-4:], "little")
        if len(answer_bytes) < ANSWER.size + 4 or crc32c(answer_bytes[:-4]) != stored_crc:
            return None
        answer = PeerAnswer._make(ANSWER.unpack_from(answer_bytes))
        return answer if self._has_pending_request and answer.number == self._request_number else None

    def is_committed(self, answer: PeerAnswer) -> bool:
        """Whether the entry of an answer is in the index."""
        fd = files.open_ro(stream_paths(self._directory, answer.uuid.hex())[1])
        try:
            return files.pread(fd, ENTRY_SIZE, answer.position) == answer.entry
        finally:
            files.close(fd)

    def begin_round_locked(self) -> None:
        """Announce this process's write (a round) by locking a byte on which other processes can wait.

        The caller ends the round by releasing that lock with END_ROUND.
        """
        # A request of this process can still be pending here only after repeated interrupts.
        self.withdraw()
        # Use a new byte, because waiters on the last round may not have run yet. Skip bytes held by stopped processes.
        last_round = self._last_round()
        for number in (round_number % SLOTS for round_number in range(last_round + 1, last_round + SLOTS)):
            try:
                fcntl.fcntl(self.fd, platform.LOCK_TRY, _BEGIN[number])
            except BlockingIOError:
                continue
            with contextlib.suppress(OSError):  # other processes then wait for the lock
                files.pwrite(self.fd, bytes((number,)), NUMBERS.size)
            return

    def requests_locked(self) -> list[PeerRequest]:
        """The unanswered requests of other live processes."""
        header = self._read(NUMBERS.size, 0)
        if len(header) < NUMBERS.size or header.count(0) == len(header):
            return []
        requests = []
        for slot, number in enumerate(NUMBERS.unpack(header)):
            if number and slot != self._slot and (request := self._read_request(slot, number)) is not None:
                requests.append(request)
        return requests

    def _read_request(self, slot: int, number: int) -> PeerRequest | None:
        """Return request `number` from a slot, or None if it is answered, incomplete or from a dead process."""
        slot_bytes = self._read(SLOT_BYTES, _slot_position(slot))
        if len(slot_bytes) < _KEY_AT or _NUMBER.unpack_from(slot_bytes)[0] == number:
            return None  # already answered
        *fields, crc = REQUEST.unpack_from(slot_bytes, REQUEST_AT)
        stored_number, partition_count, key_length, length = fields
        value_at = _KEY_AT + (0 if key_length == _NO_KEY else key_length)
        end = value_at + length
        # The CRC covers the header too, because the owner may be replacing its request during this read.
        if (
            stored_number != number
            or end > len(slot_bytes)
            or crc32c(slot_bytes[_KEY_AT:end], crc32c(_REQUEST_FIELDS.pack(*fields))) != crc
        ):
            return None
        # Requests from exited processes are skipped.
        if not platform.byte_is_locked(self.fd, slot):
            return None
        return PeerRequest(
            slot,
            number,
            slot_bytes[value_at:end],
            partition_count,
            None if key_length == _NO_KEY else slot_bytes[_KEY_AT:value_at],
        )

    def reply_locked(
        self, requests: Sequence[PeerRequest], uuid: str, position: int, offset: int, ts: int, entry: bytes
    ) -> None:
        """Answer requests with their offsets and the entry about to be written at `position` in the index.

        After an OSError the entry must not be written, because unanswered processes write their own values.
        """
        for index, request in enumerate(requests):
            fields = ANSWER.pack(request.number, bytes.fromhex(uuid), position, offset + index, ts, entry)
            files.pwrite(self.fd, fields + crc32c(fields).to_bytes(4, "little"), _slot_position(request.slot))
