"""Pushes, commits and maintains a store until it is killed. Arguments: the store, a boot ID and a round number.

It prints a line of JSON for each acknowledged write.
"""

import itertools
import json
import os
import random
import sys
import threading

import pyarrow as pa

import jjq
from jjq.directory import storage
from jjq.format.requests import Append

PRODUCER = b"\x01\x02\x03\x04\x05\x06"


def values_of(write):
    """The values of a numbered write. Runs of small messages, which a scan joins, alternate with other sizes."""
    chance = random.Random(write)
    rows, size = (5, 10) if write % 16 < 10 else (chance.choice([1, 3, 200]), chance.choice([10, 700]))
    return [(b"%d:%d:" % (write, row)).ljust(size, b".") for row in range(rows)]


def acknowledge(**fields):
    os.write(1, json.dumps(fields).encode() + b"\n")


def push(store, first):
    pushed, wide = store.topic("pushed"), store.topic("wide")
    for write in itertools.count(first):
        values = values_of(write)
        request = Append(1, [None] * len(values), values, size=sum(map(len, values)), producer=PRODUCER, sequence=write)
        pushed._log.appender(0).append(request)
        acknowledge(topic="pushed", write=write, offset=request.offset)
        if write % 4 == 0:
            wide.push_many(values, keys=values)
            acknowledge(topic="wide", write=write)


def commit_batch(store, write):
    values = pa.array(values_of(write))
    with store.stage() as stage:
        stage.write("committed", pa.table({"value": values}), keys=values)
        return store.commit(stage.finish(), writer_id="writer", batch_id=write)


def commit(store, first):
    for write in itertools.count(first):
        commit_batch(store, write)
        acknowledge(topic="committed", write=write)


def maintain(store):
    while True:
        assert store.maintain(grace_us=0).errors == []


def main(path, boot_id, number):
    storage.boot_id = lambda: boot_id
    threading.excepthook = lambda failure: (sys.__excepthook__(*failure[:3]), os._exit(1))
    store, first = jjq.open(path, maintenance=False), int(number) * 1_000_000
    for work in (push, commit):
        threading.Thread(target=work, args=(store, first), daemon=True).start()
    maintain(store)


if __name__ == "__main__":
    main(*sys.argv[1:])
