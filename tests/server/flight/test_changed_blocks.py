"""The actions that store and return the bitmaps of a correction."""

import contextlib
import random

import pyarrow as pa
import pytest

import jjq
from jjq.format.changed_offsets import MAX_BLOCK_OFFSETS, ChangedBlock
from jjq.server.auth.guard import Guard
from jjq.server.auth.tokens import TokenFile
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings, tokens_in
from tests.support.bitmaps import changed_offsets, stored_block_count
from tests.support.continued_topics import create
from tests.support.kept_segments import add_segment

BLOCK = ChangedBlock.of(0, pa.array([1, 3]), pa.array([True, False])).to_fields()
COPIED = [[4, 3, 1, 1, 2, 1]]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as opened:
        yield opened


@contextlib.contextmanager
def serving(store, **options):
    settings = ServerSettings(store=store.path, flight_port=0, **options)
    server = FlightServer(store, settings, Guard(settings))
    try:
        yield f"jjq://127.0.0.1:{server.start()}"
    finally:
        server.stop(30)


def test_reading_needs_the_right_to_read_and_storing_the_right_to_replace(store):
    create(store)
    store.delete_rows("t", "n = 1")
    topic, draft = store.topic("t"), store.draft_topic("t", mode="correct")
    ranges = list(map(list, topic.changed_ranges()))
    tokens = TokenFile(tokens_in(store.path))
    reader, writer = tokens.create("reader", read=("t",))[0], tokens.create("writer", write=("t",))[0]
    with serving(store) as url, jjq.connect(url, token=reader) as reading, jjq.connect(url, token=writer) as writing:
        assert changed_offsets(reading.topic("t")) == ([(0, 1)], [])
        with pytest.raises(jjq.Forbidden):
            writing.backend.connection.ask("changed_ranges", topic_id=topic.id)
        with pytest.raises(jjq.Forbidden):
            writing.backend.connection.ask("changed_blocks", topic_id=topic.id, ranges=ranges)
        for client in (reading, writing):
            with pytest.raises(jjq.Forbidden):
                client.backend.connection.ask("add_changed_blocks", topic_id=draft.id, blocks=[BLOCK])
            with pytest.raises(jjq.Forbidden):
                client.backend.connection.ask(
                    "begin_copy", topic_id=draft.id, copied=COPIED, block_count=1, blocks=[BLOCK]
                )


def test_invalid_blocks_are_refused_and_a_resent_block_is_stored_once(store):
    topic, draft = create(store), store.draft_topic("t", mode="correct")
    *numbers, removed_bits, updated_bits = BLOCK
    invalid_blocks = [
        7,
        [],
        numbers,
        [1, *BLOCK[1:]],
        [0, -1, *BLOCK[2:]],
        [0, "1", *BLOCK[2:]],
        [0, 1, 1, 0, 0, b"", b""],
        [0, 1, 40, *BLOCK[3:]],
        [0, 1, MAX_BLOCK_OFFSETS + 2, *BLOCK[3:]],
        [0, 1, 4, 2, 1, removed_bits, updated_bits],
        [0, 1, 4, 1, 0, removed_bits, updated_bits],
        [*numbers, removed_bits, removed_bits],
        [*numbers, removed_bits, b"not zstd"],
        [*numbers, removed_bits, "text"],
    ]
    with serving(store) as url, jjq.connect(url) as client:
        ask = client.backend.connection.ask
        for block in invalid_blocks:
            with pytest.raises(jjq.InvalidArgument):
                ask("add_changed_blocks", topic_id=draft.id, blocks=[BLOCK, block])
            with pytest.raises(jjq.InvalidArgument):
                ask("begin_copy", topic_id=draft.id, copied=COPIED, block_count=1, blocks=[block])
        with pytest.raises(jjq.InvalidArgument):
            ask("add_changed_blocks", topic_id=topic.id, blocks=[BLOCK])
        with pytest.raises(jjq.InvalidArgument):
            ask("begin_copy", topic_id=draft.id, copied=COPIED, blocks=[BLOCK])
        with pytest.raises(jjq.InvalidArgument):
            ask("changed_blocks", topic_id=topic.id, ranges=[numbers, numbers])
        assert stored_block_count(store, draft.id) == 0
        for _ in range(2):
            ask("begin_copy", topic_id=draft.id, copied=COPIED, block_count=1, blocks=[BLOCK])
        assert changed_offsets(draft) == ([(0, 1)], [(0, 3)])
        with pytest.raises(jjq.InvalidArgument):
            ask("add_changed_blocks", topic_id=draft.id, blocks=[BLOCK])


@pytest.mark.slow
def test_bitmaps_larger_than_a_request_are_split(store):
    store.create_topic("t", schema={"is_bad": bool}, sync="none")
    draw = random.Random(1)
    flags = [draw.random() < 0.98 for _ in range(160_000)]
    for start in range(0, len(flags), 20_000):
        add_segment(store, pa.table({"is_bad": flags[start : start + 20_000]}))
    max_bytes = 4096
    with serving(store, max_request_bytes=max_bytes, max_record_bytes=1024) as url, jjq.connect(url) as client:
        client.delete_rows("t", "is_bad")
        topic = client.topic("t")
        blocks = topic.changed_blocks(topic.changed_ranges())
    assert sum(len(block.removed_bits) for block in blocks) > max_bytes
    assert pa.concat_arrays(block.offsets()[0] for block in blocks) == pa.arange(0, len(flags)).filter(flags)
