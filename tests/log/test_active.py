"""Two processes append to one active file in turn. Tests what each finds when it gets the lock."""

import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jjq.columns.schema import physical_schema_of
from jjq.directory.log.active import ActiveFile
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format.template import RowsTemplate
from jjq.system import files

TOPIC, UUID = bytes(16), "0" * 32
TEMPLATE = RowsTemplate(physical_schema_of(None))
KNOWN = (
    "base_offset",
    "head_length",
    "end",
    "length",
    "crc",
    "closed",
    "appended_at",
    "run_max_ts",
    "min_ts",
    "floor_ts",
    "synced_offset",
    "synced_position",
    "opened_at",
    "sync_failed",
    "_entry_count",
)


def append(file: ActiveFile, now: int, sync: bool = True) -> None:
    file.append_value_locked(TEMPLATE, TOPIC, 0, b"value", now, sync)


def known(file: ActiveFile) -> dict[str, Any]:
    return {name: getattr(file, name) for name in KNOWN}


@pytest.fixture
def both(tmp_path: Path) -> Iterator[tuple[ActiveFile, ActiveFile]]:
    """One file as opened by two processes. The first created it and added a record."""
    one = ActiveFile.create(tmp_path, UUID, physical_schema_of(None), 0, fmt.NO_TS, 1000)
    append(one, 1000)
    other = ActiveFile.open(tmp_path, UUID)
    other.refresh_locked()
    assert other.catch_up_locked()
    yield one, other
    one.close_descriptors()
    other.close_descriptors()


@pytest.mark.parametrize("sync", [True, False])
@pytest.mark.parametrize("records", [0, 1, 5, 64, 65, 200])
def test_appends_by_the_other_process_are_picked_up(
    both: tuple[ActiveFile, ActiveFile], records: int, sync: bool
) -> None:
    one, other = both
    for number in range(records):
        append(one, 2000 - number, sync)
    if not other.catch_up_locked():  # too many to pick up without a refresh
        assert records > 60
        other.refresh_locked()
        assert other.catch_up_locked()
    assert known(other) == known(one)
    append(other, 3000)
    assert one.catch_up_locked()
    assert known(one) == known(other)
    assert (one.end, one.base_offset, one.opened_at) == (records + 2, 0, 1000)
    assert one.head_length == len(fmt.stream_head(physical_schema_of(None)))
    assert (one.min_ts, one.run_max_ts) == (1000, 3000)


def test_lower_timestamps_from_the_other_process_count(both: tuple[ActiveFile, ActiveFile]) -> None:
    """Committed records may have such timestamps."""
    one, other = both
    for stamp in (7, 5, 6):
        message = TEMPLATE.encode_values([None], [b"value"]).with_timestamp(stamp)
        one.append_locked(TOPIC, 0, [message], 2000, True)
    assert other.catch_up_locked()
    assert [one.min_ts, other.min_ts] == [5, 5]


def test_file_closed_by_the_other_process_refuses_appends(both: tuple[ActiveFile, ActiveFile]) -> None:
    one, other = both
    one.close_locked("rolled")
    assert [other.catch_up_locked(), one.catch_up_locked()] == [False, False]
    other.refresh_locked()
    assert other.closed


def test_file_whose_sync_failed_refuses_appends(both: tuple[ActiveFile, ActiveFile]) -> None:
    one, other = both
    one._mark_failed_locked()
    assert not other.catch_up_locked()
    other.refresh_locked()
    assert [other.sync_failed, other.catch_up_locked()] == [True, False]


def test_file_whose_sync_failed_refuses_appends_even_without_an_index_marker(
    both: tuple[ActiveFile, ActiveFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = both

    def refuse(*_: object) -> None:
        raise OSError(errno.EIO, "refused")

    append(one, 2000, sync=False)
    with monkeypatch.context() as patch:
        for name in ("datasync", "set_size", "pwrite"):
            patch.setattr(files, name, refuse)
        with pytest.raises(OSError, match="refused"):
            one.sync_locked()
    assert not one.is_torn_locked()
    assert not one.catch_up_locked()


@pytest.mark.parametrize("ahead", [True, False], ids=["over zeros", "at the end"])
@pytest.mark.parametrize("whole", [True, False], ids=["whole", "in part"])
def test_a_message_without_its_entry_is_torn(both: tuple[ActiveFile, ActiveFile], ahead: bool, whole: bool) -> None:
    one, other = both
    while (one.path.stat().st_size > one.length) != ahead:
        append(one, 2000, sync=ahead)
    assert [other.catch_up_locked(), other.is_torn_locked()] == [True, False]
    length, entries = other.length, one.index_path.stat().st_size
    append(one, 3000)
    with one.index_path.open("r+b") as index:  # its writer died before writing the entry
        index.truncate(entries)
    if not whole:
        with one.path.open("r+b") as messages:
            messages.seek(length + 8)
            messages.truncate() if not ahead else messages.write(bytes(one.length - length - 8))
    assert not other.catch_up_locked()
    other.refresh_locked()
    assert other.is_torn_locked()


def test_partial_entry_is_torn(both: tuple[ActiveFile, ActiveFile]) -> None:
    one, other = both
    append(one, 2000)
    with one.index_path.open("r+b") as index:
        index.truncate(one.index_path.stat().st_size - 1)
    assert not other.catch_up_locked()
    other.refresh_locked()
    assert other.is_torn_locked()


@pytest.mark.parametrize("entries", [0, 1])
def test_truncated_index_is_damage(both: tuple[ActiveFile, ActiveFile], entries: int) -> None:
    one, other = both
    with one.index_path.open("r+b") as index:
        index.truncate(entries * fmt.ENTRY_SIZE)
    assert not other.catch_up_locked()
    with pytest.raises(DamagedSegment):
        other.refresh_locked()


@pytest.mark.parametrize("messages", [True, False])
def test_empty_index_is_damage_on_open(both: tuple[ActiveFile, ActiveFile], messages: bool) -> None:
    one, _ = both
    one.index_path.write_bytes(b"")
    if not messages:
        one.path.write_bytes(b"")
    newcomer = ActiveFile.open(one.directory, UUID)
    try:
        assert not newcomer.catch_up_locked()
        with pytest.raises(DamagedSegment):
            newcomer.refresh_locked()
    finally:
        newcomer.close_descriptors()


def test_entry_with_a_flipped_bit_is_damage(both: tuple[ActiveFile, ActiveFile]) -> None:
    one, other = both
    append(one, 2000)
    with one.index_path.open("r+b") as index:
        index.seek(-40, 2)
        (byte,) = index.read(1)
        index.seek(-1, 1)
        index.write(bytes([byte ^ 1]))
    assert not other.catch_up_locked()
    with pytest.raises(DamagedSegment):
        other.refresh_locked()
