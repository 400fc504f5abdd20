"""Programs that open a store, or connect, at module level, and then use multiprocessing."""

import copy
import pickle
import subprocess
import sys
from multiprocessing import get_context

import pytest

from tests.support.messages import mentions

PROGRAM = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
import jjq

location, method, *preloaded_modules = sys.argv[1:]
store = jjq.connect(location) if location.startswith("jjq:") else jjq.open(location)
topic = store.create_topic("t", exist_ok=True)
producer = store.producer(linger_ms=60_000)
subscriber = store.create_subscriber("letters", "reader", exist_ok=True)

def work():
    (record,) = subscriber.poll(1, timeout=5)
    subscriber.commit()
    if location.startswith("jjq:"):
        subscriber.close()  # a broker would keep it for the session; in other stores, the exit releases it
    topic.push(b"pushed " + record.value)
    producer.push("t", b"produced " + record.value)  # the exit writes it

if __name__ == "__main__":
    if preloaded_modules:
        multiprocessing.set_forkserver_preload(preloaded_modules)
    context = multiprocessing.get_context(None if method == "default" else method)
    producer.push("t", b"parent")

    process = context.Process(target=work)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(process.exitcode)

    pool = context.Pool(1)
    pool.apply(work)
    pool.close()
    pool.join()

    with ProcessPoolExecutor(1, context) as executor:
        executor.submit(work).result()
"""
WRITTEN = [b"parent", *(b"%s %c" % (verb, letter) for verb in (b"produced", b"pushed") for letter in b"abc")]


def run_program(folder, location, *arguments):
    """Runs PROGRAM from a file, which children can import."""
    path = folder / "program.py"
    path.write_text(PROGRAM)
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", path, location, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100)


def values(store):
    return sorted(store.topic("t").read().read_all()["value"].to_pylist())


@pytest.mark.slow
@pytest.mark.always_on("broker", "shared")
@pytest.mark.parametrize("method", ["default", pytest.param("spawn", marks=pytest.mark.exhaustive)])
def test_children_use_module_level_handles(store, topic, backend, location, tmp_path, method):
    result = run_program(tmp_path, store.url if backend == "broker" else location, method)
    assert (result.returncode, result.stderr) == (0, "")
    assert values(store) == WRITTEN


@pytest.mark.slow
@pytest.mark.always_on("broker")
def test_forked_children_use_module_level_handles_or_get_advice_that_works(store, topic, backend, location, tmp_path):
    if backend == "broker":
        for arguments in (["fork"], ["forkserver", "__main__"]):
            failure = run_program(tmp_path, store.url, *arguments)
            assert failure.returncode == 1
            assert mentions(failure.stderr, "StoreClosed", 'get_context("spawn")')
        store.delete_topic("t")
        result = run_program(tmp_path, store.url, "spawn")
    else:
        result = run_program(tmp_path, location, "fork")
    assert (result.returncode, result.stderr) == (0, "")
    assert values(store) == WRITTEN


@pytest.mark.always_on("broker")
def test_handle_for_another_process_is_refused_with_advice(store, topic):
    channel = store.channel("letters", "work", create=True, start="earliest")
    subscriber = store.create_subscriber("letters", "reader")
    (delivery,) = channel.receive(1, timeout=5)
    with store.stage() as stage:
        for handle in (store, topic, store.producer(), subscriber, channel, delivery, store.pubsub(), stage):
            with pytest.raises(TypeError) as caught:
                pickle.dumps(handle)
            assert mentions(str(caught.value), "jjq.open", "jjq.connect")
    assert pickle.loads(pickle.dumps(delivery.record)).value == b"a"


@pytest.mark.slow
@pytest.mark.embedded
def test_process_with_a_topic_as_argument_does_not_start(topic):
    process = get_context("spawn").Process(target=print, args=[topic])
    with pytest.raises(TypeError) as caught:
        process.start()
    assert mentions(str(caught.value), "jjq.open", "jjq.connect")
    assert process.pid is None


def test_shallow_copy_of_a_handle_works(store, topic):
    copy.copy(topic).push(b"e")
    assert copy.copy(store).topic("letters").offsets()[0].end == 5
