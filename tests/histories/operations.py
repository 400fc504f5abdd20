"""The operations of a history. To add one, write a function with `@operation` that records its effect on the table.

Each writer appends only to its own days, and all of them correct one shared day. An operation on the whole table usually
pauses the other writers, or it would rarely succeed. Readers and maintenance never pause.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa

import jjq
from jjq import migration, recovery
from tests.histories.clients import TOPIC
from tests.histories.history import Effect, Kind, Record, Row, State, ids_of
from tests.histories.kafka_client import KafkaClient, checked
from tests.histories.rows import EPOCH, KEYED, METADATA, RAW, SHAPES, TYPED, json_of, row_of, table_of
from tests.histories.writer import (
    MAINTAINER,
    OFFLINE,
    OPERATIONS,
    OWNER,
    WRITER,
    Bookmark,
    OtherTopic,
    Writer,
    operation,
)
from tests.support.old_settings import allowing_keyed_retention

__all__ = ["OPERATIONS"]

SHARED_DAY = 9
Beside = Callable[[], contextlib.AbstractContextManager[Any]]  # runs other clients during a block

# Appends


@operation(WRITER, 3)
def push(w: Writer) -> None:
    (row,) = w.new_rows(1)
    with w.appending(Kind.PUSH, w.adding([row])):
        w.acknowledged(row, w.handle.push(w.value(row), **w.metadata(row)))


@operation(WRITER, 2, may_die=False)
def serve_requests(w: Writer) -> None:
    """Runs concurrent callers, whose calls share requests. Each pushes a row, and then reads a keyed table."""
    with w.write(Kind.PUSH) as opening:
        topic = w.topic()
    if opening.error:
        return

    async def look_up() -> None:
        if w.site.shape == KEYED:
            with w.read() as call:
                call.since = opening.began
                rows = await topic.aget_many(range(100), metadata=METADATA)
                w.collect(call, rows.to_pylist())

    async def handle_request(row: Row) -> None:
        with w.write(Kind.PUSH, w.adding([row]), since=opening.began) as call:
            position = await topic.apush(w.value(row), **w.metadata(row))
            call.records.append(Record(row, position.partition, position.offset, position.timestamp // 1000))
        await look_up()

    async def serve() -> None:
        # The first lookup begins before the pushes, so a later one that joined it would miss their rows.
        await asyncio.gather(look_up(), *map(handle_request, w.new_rows(3)))

    asyncio.run(serve())


@operation(WRITER, 3)
def push_many(w: Writer) -> None:
    rows = w.new_rows(3)
    with w.appending(Kind.PUSH, *(w.adding([row]) for row in rows)) as call:
        by_partition = {}
        for row, position in zip(rows, w.push_many(w.handle, rows), strict=True):
            w.acknowledged(row, position)
            by_partition.setdefault(position.partition, []).append(row)
        call.effects = list(map(w.adding, by_partition.values()))


@operation(WRITER, 0.5, (KEYED, TYPED))  # a pipe would make the record a dead letter
def push_file(w: Writer) -> None:
    (row,) = w.new_rows(1)
    with w.appending(Kind.PUSH, w.adding([row])):
        w.handle.push_file(b"object %d;" % row.n, w.value(row), **w.metadata(row))


@operation(WRITER)
def produce(w: Writer) -> None:
    rows = w.new_rows(2)
    with (
        w.write(Kind.PUSH, *(w.adding([row]) for row in rows), is_uncertain=True) as call,
        w.store.producer() as producer,
    ):
        futures = {row: producer.push(TOPIC, w.value(row), **w.metadata(row)) for row in rows}
        for row, future in futures.items():
            w.acknowledged(row, future.result())
        call.is_uncertain = False


@operation(WRITER, 2, may_die=False)
def post_to_http(w: Writer) -> None:
    """Posts two rows to `/value`. The first goes through the broker's batcher, which a delay bypasses."""
    for row, query in zip(w.rows_without_headers(2), [{}, {"delay": 0}], strict=True):
        if w.site.shape != KEYED:
            query["key"] = row.key
        with w.write(Kind.PUSH, w.adding([row])) as call:
            (position,) = w.http("value", json_of(row), **query)["positions"]
            call.records.append(Record(row, position["partition"], position["offset"]))


@operation(WRITER, 2, (TYPED, RAW), may_die=False)
def send_to_kafka(w: Writer) -> None:
    """Sends batches on three connections at once, so that the broker appends them together."""
    batches = [w.new_rows(2) for _ in range(3)]
    partition = w.random.randrange(w.site.partitions)
    with w.write(Kind.PUSH) as call, contextlib.ExitStack() as stack:
        clients = {stack.enter_context(_kafka_client(w)): rows for rows in batches}
        requests = {}
        for client, rows in clients.items():
            client.epochs()
            requests[client] = client.produce_request(rows, partition)
        call.effects = list(map(w.adding, batches))
        call.is_uncertain = True  # if one batch is refused, the others may be written
        for client, request in requests.items():
            client.socket.sendall(request)
        replies = {client: client.acknowledgement() for client in clients}
        for client, reply in replies.items():
            numbered = enumerate(clients[client], checked(reply).base_offset)
            call.records += [Record(row, partition, offset) for offset, row in numbered]
        call.is_uncertain = False


@operation(OWNER, 1, (TYPED, RAW), may_race=SHAPES, may_die=False)
def resend_to_kafka(w: Writer) -> None:
    """Sends an idempotent producer's batch before and after a correction. It must be written once."""
    rows = w.new_rows(2)

    def send(client: KafkaClient) -> None:
        client.epochs()
        client.socket.sendall(client.produce_request(rows, 0, (producer.producer_id, producer.producer_epoch, 0)))
        checked(client.acknowledgement())

    with w.write(Kind.PUSH, w.adding(rows)) as call, _kafka_client(w) as client:
        producer = checked(client.call("InitProducerId", transactional_id=None))
        send(client)
    if not call.error:
        delete_day(w)
        with w.write(Kind.PUSH), _kafka_client(w) as client:
            send(client)


def _kafka_client(w: Writer) -> contextlib.closing[KafkaClient]:
    return contextlib.closing(KafkaClient(w.site.kafka_port))


@operation(WRITER, 3)
def push_atomically(w: Writer) -> None:
    rows = w.new_rows(8)
    with w.appending(Kind.COMMIT, w.adding(rows)):
        w.push_many(w.handle, rows, atomic=True)


@operation(WRITER)
def push_batch_twice(w: Writer) -> None:
    rows = w.rows_without_headers(4)
    for effects in ([w.adding(rows)], []):
        with w.appending(Kind.COMMIT, *effects) as call:
            w.handle.push_table(w.arrow(rows), key=w.key_column, writer_id=w.name, batch_id=w.counter)
        if call.error:
            return


@operation(WRITER)
def commit_stage(w: Writer) -> None:
    rows = w.new_rows(4)
    discarded_rows = w.new_rows(1)
    with w.write(Kind.COMMIT, w.adding(rows), discarded=frozenset(discarded_rows)):
        for finish, written in ((w.store.discard, discarded_rows), (w.store.commit, rows)):
            stage = w.store.stage()
            stage.write(TOPIC, w.arrow(written), key=w.key_column, headers=w.header_column(written))
            finish(stage.finish())


@operation(WRITER, 2, [KEYED])
def delete_keys(w: Writer) -> None:
    one, *others = (row.id for row in w.new_rows(4))
    with w.appending(Kind.PUSH, Effect(removed_ids=frozenset([one]))):
        w.handle.delete(one)
    with w.appending(Kind.COMMIT, Effect(removed_ids=frozenset(others))):
        w.handle.delete_many(others, atomic=True)


# Corrections of some rows


@operation(WRITER, 1.5)
def delete_day(w: Writer, day: int | None = None) -> None:
    day = day or w.random.choice(w.days)
    with w.write(w.unless_keyed(Kind.CORRECT), Effect(removed_ids=frozenset(ids_of(day)))) as call:
        if not w.store.delete_rows(TOPIC, w.where(day)):
            call.kind = Kind.EDIT


@operation(WRITER, 1.5)
def load_day(w: Writer, source: Callable[[pa.Table], Any] = lambda table: table, day: int | None = None) -> None:
    day = day or w.random.choice(w.days)
    rows = w.new_rows(3, day)
    with w.write(w.unless_keyed(Kind.CORRECT), Effect(frozenset(rows), removed_ids=frozenset(ids_of(day)))):
        w.store.overwrite_topic(TOPIC, source(w.arrow_with_headers(rows)), w.where(day), key=w.key_column)


@operation(WRITER, 2)
def load_shared_day(w: Writer) -> None:
    load_day(w, day=SHARED_DAY)


@operation(WRITER)
def delete_shared_day(w: Writer) -> None:
    delete_day(w, SHARED_DAY)


@operation(WRITER, 0.5, may_die=False)
def delete_and_push_day(w: Writer) -> None:
    days, w.days = w.days, w.days[:1]
    delete_day(w)
    push_many(w)
    w.days = days


# Changes of the whole table


@operation(OWNER, may_race=(TYPED, RAW))
def overwrite(w: Writer, kind: Kind = Kind.REPLACE) -> None:
    rows = w.new_rows(4)
    with w.write(w.unless_keyed(kind), Effect(frozenset(rows), clears=True)):
        w.store.overwrite_topic(TOPIC, w.arrow_with_headers(rows), key=w.key_column)


@operation(OWNER, 0)
def first_load(w: Writer) -> None:
    """An overwrite of a table that never had a row gives no reader a reason to fail."""
    overwrite(w, Kind.EDIT)


@operation(OWNER, 0, [TYPED])
def add_key(w: Writer) -> None:
    """Only overlaps run it, because later operations would expect the topic's old shape."""
    with w.write(Kind.REPLACE):
        w.store.alter_topic(TOPIC, key="id")


@operation(OWNER, may_race=SHAPES)
def swap(w: Writer) -> None:
    rows = w.new_rows(4)
    with w.write(Kind.REPLACE, Effect(frozenset(rows), clears=True)):
        draft = w.store.draft_topic(TOPIC, mode="overwrite")
        w.push_many(draft, rows)
        w.store.swap_topic(draft)


@operation(OWNER)
def revert(w: Writer, force: bool = True, beside: Beside = contextlib.nullcontext) -> None:
    """Makes a mistake and undoes it. With `force`, that gives up the appends in between. Without, it must lose none."""
    before = w.read_table()
    w.random.choice([swap] if w.site.shape == KEYED else [swap, delete_day])(w)
    mistake = w.calls[-1]
    if before.error or mistake.error or mistake.kind is Kind.EDIT:
        return
    if force:
        push_atomically(w)
    effect = Effect(frozenset(before.rows), removed=mistake.added, clears=force)
    with w.write(Kind.REPLACE, effect, restores=True, since=before.began, is_forced=force), beside():
        w.store.revert_topic(TOPIC, force=force)


@operation(OWNER, may_die=False)
def revert_beside_appends(w: Writer) -> None:
    revert(w, force=w.random.random() < 0.7, beside=lambda: _appending(w))


@contextlib.contextmanager
def _appending(w: Writer) -> Iterator[None]:
    """Appends in a thread. The other writers stay paused, since a correction would change what a revert undoes."""
    appender = Writer(0, w.counter, ["push", "push_atomically", "send_to_kafka"])
    appender.name = "appender"
    appender.counter = w.counter
    done = threading.Event()

    def append() -> None:
        while len(appender.calls) < 6 and not done.wait(appender.random.uniform(0, 0.02)):
            appender.run_now(appender.choose())

    with appender.connected(w.site, w.store), ThreadPoolExecutor(1) as thread:
        job = thread.submit(append)
        try:
            yield
        finally:
            done.set()
            job.result()
            w.calls += appender.calls
            w.counter = appender.counter


@operation(OWNER, 1.5)
def bookmark(w: Writer) -> None:
    with w.read() as call:
        topic = w.topic()
        arguments = w.random.choice([
            lambda: {"version": topic.versions(1)[0].version},
            lambda: {"time": _time(topic.versions(1)[0].timestamp)},
            lambda: {"time": jjq.ReadPoint.of(topic)},
            lambda: {"time": datetime.now(UTC)},
        ])()  # fmt: skip
        call.name += f" {arguments}"
        w.collect(call, table_of(topic))
        w.bookmark = Bookmark(arguments, frozenset(call.rows), call.began)


@operation(OWNER, 1.5, may_race=(TYPED, RAW))
def restore(w: Writer) -> None:
    if w.bookmark is None:
        return
    (arguments, rows, since), w.bookmark = w.bookmark, None
    kind = Kind.REPLACE if w.has_run(since, Kind.REPLACE) else w.unless_keyed(Kind.REPLACE)
    with w.write(kind, Effect(rows, clears=True), restores=True, since=since):
        try:
            w.store.restore_topic(TOPIC, **arguments)
        except jjq.InvalidArgument as error:  # a push's own time is refused, and the error names the one that undoes it
            if w.running != "undo_push" or "before" not in error.details:
                raise
            w.store.restore_topic(TOPIC, error.details["before"])


@operation(OWNER)
def undo_push(w: Writer) -> None:
    """Restores the table to the timestamp of a push, which a read up to that time leaves out."""
    before = w.read_table()
    (row,) = w.new_rows(1)
    with w.write(Kind.PUSH, w.adding([row])) as call:
        position = w.topic().push(w.value(row), **w.metadata(row))
    if not (before.error or call.error):
        w.bookmark = Bookmark({"time": _time(position.timestamp)}, frozenset(before.rows), before.began)
        restore(w)


def _time(microseconds: int) -> datetime:
    return EPOCH + timedelta(microseconds=microseconds)


@operation(OWNER, shapes=(TYPED, RAW))
def trim(w: Writer) -> None:
    with w.write(Kind.TRIM) as call:
        topic = w.topic()
        at = max(topic.offsets(), key=lambda at: at.end - at.start)
        before = {at.partition: max(at.start, at.end - 1)}
        rows = table_of(topic, end=before, partitions=[at.partition])
        call.effects = [Effect(removed=frozenset(map(row_of, rows)))]
        topic.trim(before)


@operation(OWNER, shapes=(TYPED, RAW), may_die=False)
def expire(w: Writer, kind: Kind = Kind.TRIM) -> None:
    """Turns retention on for one pass. It must remove exactly the rows below the new starts, and keep the newest."""
    push(w)
    newest = w.calls[-1].added
    with w.write(kind, is_gradual=True) as call:
        records = w.topic().read(metadata=METADATA).read_all().to_pylist()
        if kind is Kind.EXPIRE_KEYS:  # a broker in another process would refuse it
            with allowing_keyed_retention(), jjq.open(w.site.location, maintenance=False) as store:
                store.alter_topic(TOPIC, retention_segments=1)
        else:
            w.store.alter_topic(TOPIC, retention_segments=1)
        while (report := w.store.maintain()).busy:
            time.sleep(0.02)
        offsets = w.store.alter_topic(TOPIC, retention_segments=None).offsets()
        expired = [record for record in records if record["_offset"] < offsets[record["_partition"]].start]
        call.effects = [Effect(removed=frozenset(map(row_of, expired)))]
        assert not report.errors, report.errors
        assert not any(map(call.removes, newest))


@operation(OWNER, 0, [KEYED], may_die=False)
def expire_keys(w: Writer) -> None:
    """Only scripts run this, because the table cannot be read afterwards."""
    expire(w, Kind.EXPIRE_KEYS)


@operation(OWNER, 0.7, may_race=SHAPES)
def empty(w: Writer) -> None:
    with w.write(Kind.EMPTY, Effect(clears=True), binds_handle=w.random.random() < 0.5) as call:
        if call.binds_handle:
            w.topic().empty()
        else:
            w.store.empty_topic(TOPIC)


@operation(OWNER, 0.3, (TYPED, RAW), may_race=SHAPES)
def redact(w: Writer) -> None:
    with w.write(Kind.REDACT) as call:
        call.redacted = _rows_of_all_versions(w.topic(), w.where(w.days[0]))
        if w.site.shape == RAW:  # its values can only be erased whole, and the rules could not identify those
            call.redacted_ids = frozenset(ids_of(w.days[0]))  # a stream may still read a retired topic
            w.store.redact(TOPIC, w.where(w.days[0]), columns=["_headers"])
        elif call.redacted:
            w.store.redact(TOPIC, f"n IN ({', '.join(str(row.n) for row in call.redacted)})", columns=["note"])


def _rows_of_all_versions(topic: jjq.Topic, where: str) -> State:
    """Returns the matching rows of a topic, and of the last version of each replaced topic that is still kept."""
    rows = table_of(topic, where=where)
    last_versions = {version.topic_id: version.version for version in reversed(topic.versions()) if version.readable}
    last_versions.pop(topic.id, None)
    for version in last_versions.values():
        with contextlib.suppress(jjq.DataLoss, jjq.TopicDeleted):
            rows += table_of(topic, where=where, version=version)
    return frozenset(map(row_of, rows))


@operation(OWNER, 0, may_die=False)
def create_other_topic(w: Writer) -> None:
    """Fills a topic for `rename_into_place`. Only scripts run this early, before the readers take their positions."""
    rows = w.new_rows(8)
    with w.write(Kind.UPKEEP) as call:
        topic = w.create_topic(f"new-{w.counter}")
        for row in rows:
            w.push_many(topic, [row])
            topic.versions(1)
        w.other_topic = OtherTopic(topic.name, frozenset(rows), call.clock_began_ms)


@operation(OWNER, 0.5, may_die=False)
def rename_into_place(w: Writer) -> None:
    """Gives the name to another topic."""
    w.bookmark = None
    if w.other_topic is None:
        create_other_topic(w)
    other = w.other_topic
    w.other_topic = None
    with w.write(Kind.RENAME, Effect(other.rows, clears=True)) as call:
        call.clock_began_ms = other.created_ms
        w.store.rename_topic(TOPIC, f"old-{w.next_number()}")
        w.store.rename_topic(other.name, TOPIC)


@operation(OWNER, 0.5, may_die=False)
def rename_beside_callers(w: Writer) -> None:
    """Runs `rename_into_place`. Concurrent callers then push through a handle of the renamed topic."""
    with w.write(Kind.PUSH) as opening:
        topic = w.topic()
    if opening.error:
        return
    rename_into_place(w)
    rows = w.new_rows(3, w.days[0]) + w.new_rows(3, w.days[0])
    barrier = threading.Barrier(len(rows))

    def push_row(row: Row) -> None:
        barrier.wait()
        with w.write(Kind.PUSH, w.adding([row]), since=opening.began) as call:
            position = topic.push(w.value(row), **w.metadata(row))
            call.records.append(Record(row, position.partition, position.offset, position.timestamp // 1000))

    with ThreadPoolExecutor(len(rows)) as threads:
        list(threads.map(push_row, rows))


@operation(OWNER, 0.5, may_die=False)
def recreate(w: Writer) -> None:
    w.bookmark = None
    with w.write(Kind.RECREATE, Effect(clears=True)):
        w.store.delete_topic(TOPIC)
        w.create_topic()


@operation(OWNER, 0.5, may_die=False)
def rename_and_back(w: Writer) -> None:
    with w.write(Kind.RENAME_BACK):
        w.store.rename_topic(TOPIC, "away")
        w.store.rename_topic("away", TOPIC)


@operation(OWNER, 0.5, (KEYED, TYPED))
def add_column(w: Writer) -> None:
    with w.write(Kind.ALTER):
        w.store.alter_topic(TOPIC, add_columns={f"c{w.next_number()}": int})


@operation(OWNER, 0.5, (TYPED, RAW), may_race=SHAPES)
def add_partition(w: Writer) -> None:
    with w.write(Kind.ALTER):
        try:
            w.store.alter_topic(TOPIC, partitions=len(w.store.offsets([TOPIC])[TOPIC].partitions) + 1)
        except jjq.InvalidArgument as error:
            if "removed_partitions" not in error.details:  # only a replacement can bring such a partition back
                raise


@operation(OWNER, 0.5, may_race=SHAPES)
def erase_replaced(w: Writer) -> None:
    with w.write(Kind.ERASE):
        w.store.erase_replaced(TOPIC)


@operation(OWNER, 0.5, (TYPED, RAW), may_race=SHAPES)
def vacuum(w: Writer) -> None:
    """Only scripts run this on a keyed topic, because the rules do not know what a base hides from readers of the log."""
    if w.site.is_cold:  # the backup needs old objects
        w.backed_up = None
    with w.write(Kind.ERASE):
        w.store.vacuum(TOPIC, 0)


# Maintenance and recovery


@operation(MAINTAINER, 4)
def maintain(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        report = w.store.maintain()
        assert not report.errors, report.errors


@operation(MAINTAINER)
def verify(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        report = w.store.verify()
        assert not report.problems, report.problems


@operation(MAINTAINER, needs=lambda site: site.is_directory)
def back_up(w: Writer) -> None:
    w.backed_up, target = None, f"{w.site.location}-backup"
    with w.read() as call:
        recovery.backup(w.site.location, target)
        with jjq.open(target, read_only=True) as store:
            w.collect(call, table_of(store.topic(TOPIC)))
        w.backed_up, w.backup_began = frozenset(call.rows), call.began


@operation(OFFLINE, needs=lambda site: site.is_directory)
def roll_back(w: Writer) -> None:
    if w.backed_up is not None:
        with w.write(Kind.ROLL_BACK, Effect(w.backed_up, clears=True), restores=True, since=w.backup_began):
            path = str(w.site.folder / f"restored-{w.next_number()}")
            recovery.restore_backup(f"{w.site.location}-backup", path)
            w.site.location, w.backed_up = path, None
            with jjq.open(path, maintenance=False) as store:
                if w.site.is_cold:
                    store.set_cold_store(w.site.folder / "cold", adopt=True)
                if store.topic(TOPIC).config.retention_segments:  # the backup ran during `expire`
                    store.alter_topic(TOPIC, retention_segments=None)


@operation(OFFLINE)
def repair(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        recovery.repair(w.site.location)
        report = recovery.verify(w.site.location)
        assert not report.problems, report.problems


@operation(OFFLINE)
def remove_old_files(w: Writer) -> None:
    if w.site.is_cold:  # the backup needs old objects
        w.backed_up = None
    with w.write(Kind.ERASE), jjq.open(w.site.location, maintenance=False) as store:
        report = store.maintain(grace_us=0)
        assert not report.errors, report.errors


@operation(OFFLINE, needs=lambda site: site.is_directory and site.spare_database is not None)
def migrate(w: Writer) -> None:
    with w.write(Kind.UPKEEP):
        migration.migrate(w.site.location, w.site.spare_database, data=w.site.folder / "data")
        w.site.location = w.site.spare_database
