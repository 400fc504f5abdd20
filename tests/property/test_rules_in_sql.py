"""The rules that exist in both Python and SQL give the same results on random histories."""

import itertools
import random
import uuid
from dataclasses import replace
from functools import partial

import pytest

import jjq
from jjq.catalog.rows import segment_values
from jjq.config import TopicConfig
from jjq.engine.maintenance import compaction
from jjq.engine.maintenance.run import Maintenance
from jjq.format.requests import Append
from jjq.format.sequences import REMEMBERED_BATCHES, OutOfSequence, ProducerBatch, ProducerSequence, find_duplicate
from jjq.model import Segment
from jjq.server.operations.internals import internals
from jjq.storage import retention
from jjq.storage.upkeep import ExpiredSegments
from tests.support.shared import LARGE, local_shared
from tests.support.stores import assert_intact, roll

pytestmark = [pytest.mark.slow, pytest.mark.sampled(1), pytest.mark.parametrize("seed", range(20))]

NOW, SECOND = 1_700_000_000_000_000, 1_000_000
PARTITIONS = 60
WRAP = 1 << 31


@pytest.fixture
def shared(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path / "data") as created:
        yield created


def random_segments(chance):
    """Runs of similar segments. Sizes and ages are near the limits that the tests use, and clocks may step back."""
    segments, end, highest, version = [], chance.randrange(3), 0, 0
    for _ in range(chance.randrange(7)):
        kind = chance.choices(["arrow", "arrows", "lost"], [7, 2, 1])[0]
        level, version = chance.randrange(3) if kind == "arrow" else 0, version + (chance.random() < 0.15)
        sizes = chance.sample([1, 100, 100, 500, 1024, 2047, 2048, 5000], chance.randint(1, 3))
        for _ in range(chance.choice([1, 1, 2, 3, 7, 8, 9]) if kind != "lost" else 1):
            base, end, stamp = end, end + chance.randint(1, 3), NOW + chance.randrange(-40, 40) * SECOND
            highest, length = max(highest, stamp), 0 if kind == "lost" else chance.choice(sizes)
            at = NOW + (len(segments) - 20 + chance.choice([0, 0, 0, -10, 10])) * SECOND
            segments.append(
                Segment(uuid.uuid4().hex, kind, base, end, length, 0, 0, version, stamp, stamp, highest, at, level)
            )
    return segments


def random_topic(store, chance):
    """A topic that exists only as catalog rows. Returns it, with the segments and active bytes of each partition."""
    topic_id, catalog = store.create_topic("t", partitions=PARTITIONS).id, store.context.catalog
    histories = [(random_segments(chance), chance.choice([None, 0, 100, 3000])) for _ in range(PARTITIONS)]
    with catalog.driver.write() as tx:
        execute = tx.connection.execute
        execute(f'SET LOCAL search_path = "{catalog.driver.schema}"')
        for number, (segments, active_bytes) in enumerate(histories):
            place = {"topic_id": topic_id, "partition": number}
            tx.run_many("add_segment", [place | segment_values(each) for each in segments])
            start, end = (segments[0].base, segments[-1].end) if segments else (0, 0)
            active = None if active_bytes is None else uuid.uuid4().hex
            if active:
                execute("INSERT INTO tails VALUES (%s, %s, %s, 0, 0, 0, 0, 0, 0, 0)", [active, end + 1, active_bytes])
            execute(
                "UPDATE partitions SET start_offset = %s, end_offset = %s, active = %s "
                "WHERE topic_id = %s AND partition = %s",
                [start, end, active, topic_id, number],
            )
    return catalog.topic_by_id(topic_id), [(segments, active_bytes or None) for segments, active_bytes in histories]


def housekeeping(store):
    return Maintenance(store.context, now=NOW)._housekeeping


def test_retention(shared, seed):
    chance, store = random.Random(seed), shared.open()
    topic, histories = random_topic(store, chance)
    for _ in range(30):
        config = TopicConfig(
            retention_us=chance.choice([None, chance.randint(1, 30) * SECOND]),
            retention_bytes=chance.choice([None, 1, 100, 2048, 3100, 10_000]),
            retention_segments=chance.choice([None, chance.randint(1, 20)]),
        )
        assert list(housekeeping(store).find_expired([(topic, config)])) == [
            ExpiredSegments(topic.id, number, len(due), due[0].end, due[-1].end)
            for number, (segments, active_bytes) in enumerate(histories)
            if (due := retention.find_expired(segments, active_bytes, config, NOW))
        ], config


def test_choice_of_segments_to_compact(shared, seed):
    """SQL selects the part of each history that needs planning. Its plan must be that of the whole history."""
    store = shared.open()
    topic, histories = random_topic(store, random.Random(seed))
    rows = store.context.catalog.partitions(topic.id)
    for size, age, timestamps in itertools.product((4096, 4097, 10_000, 1 << 20), (None, 3, 25), (None, "producer")):
        config = TopicConfig(segment_bytes=size, retention_us=age and 7 * age * SECOND)
        config = replace(config, timestamps=timestamps or config.timestamps)
        plan = partial(compaction.plan_partition, config=config, skipped_ids=frozenset(), fewest_files=True)
        wanted = [(row, config) for row in rows]
        selected = {
            each[0].partition: each[1] for each in housekeeping(store).find_compactable(wanted, bucket_is_down=False)
        }
        for number, (segments, _) in enumerate(histories):
            expected = plan(segments)
            assert plan(selected.get(number, [])) == expected
            assert (number in selected) == bool(expected)


class SequenceModel:
    """A partition that applies `find_duplicate`."""

    def __init__(self):
        self.recent, self.end, self.sent = {}, 0, []

    def random_batch(self, chance):
        if self.sent and chance.random() < 0.3:
            sequenced, rows = chance.choice(self.sent[-25:])
            return sequenced, rows + (chance.random() < 0.1)
        producer = chance.choice([0, 1, 1, 1, (1 << 62) - 1, chance.randrange(2, 20)])
        last = self.recent.get(producer, [ProducerBatch(0, chance.choice([0, 5, WRAP - 2]), 0, 0, 0, 0)])[-1]
        epoch = max(0, last.epoch + chance.choices([0, 1, -1], [12, 1, 1])[0])
        following = last.sequence + last.rows if epoch == last.epoch else 0
        sequence = chance.choices([following, following + 1, following - 1, 0], [9, 1, 1, 1])[0] % WRAP
        self.sent.append((ProducerSequence(producer, epoch, sequence, chance.random() < 0.5), chance.randint(1, 3)))
        return self.sent[-1]

    def append(self, new, rows):
        recent = self.recent.get(new.producer, [])
        try:
            original = find_duplicate(recent, new, rows)
        except OutOfSequence as error:
            return type(error)
        if original is None:
            original, self.end = ProducerBatch(new.epoch, new.sequence, rows, self.end, 0, 0), self.end + rows
            self.recent[new.producer] = [*recent, original][-REMEMBERED_BATCHES:]
        return original.base


def test_producer_sequences(shared, tmp_path, seed):
    """Two handles of each kind of store take turns, and get the model's offsets and refusals."""
    chance, models = random.Random(seed), [SequenceModel(), SequenceModel()]
    directory = [shared.handles.enter_context(jjq.open(tmp_path / "store", maintenance=False)) for _ in range(2)]
    kinds = [directory, [shared.open(), shared.open()]]
    stamps = [{}, {}]
    for handles in kinds:
        handles[0].create_topic("t", partitions=2, sync="none", segment_rows=10)
    for _ in range(80):
        batches, which, other = [], chance.randrange(2), chance.random()
        for partition in chance.choices([0, 1], k=chance.randint(1, 5)):
            sequenced, rows = models[partition].random_batch(chance)
            value = LARGE if chance.random() < 0.03 else b"x"
            batches.append((partition, sequenced, [value] * rows, models[partition].append(sequenced, rows)))
        for handles, seen in zip(kinds, stamps, strict=True):
            store = handles[which]
            requests = [
                (partition, Append(1, [None] * len(values), values, sequenced=sequenced))
                for partition, sequenced, values, _ in batches
            ]
            internals(store).append(store.topic("t"), requests)
            found = [each.offset if each.refusal is None else type(each.refusal) for _, each in requests]
            assert found == [expected for *_, expected in batches], store.location
            for partition, each in requests:  # a resent batch gets its first timestamp, too
                assert each.refusal or seen.setdefault((partition, each.offset), each.timestamp) == each.timestamp
            if other < 0.1:
                roll(store, "t", which)
            elif other < 0.15:
                assert store.maintain().errors == []
    for store, _ in kinds:
        assert [each.end for each in store.topic("t").offsets()] == [model.end for model in models]
        assert_intact(store)
