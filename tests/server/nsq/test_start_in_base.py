"""A topic's first channel gets its backlog, so SUB refuses to create it once the topic has a base."""

from tests.support.nsq import NsqBroker
from tests.support.tables import pass_history


def test_first_channel_must_be_created_with_a_start(broker: NsqBroker) -> None:
    topic = broker.store.create_topic("t", cleanup_policy="compact", history="1 day")
    topic.push(b"old", key="a")
    pass_history(broker.store)
    assert broker.connect().fatal(b"SUB t c\n") == "E_SUB_FAILED"
    assert broker.store.channels("t") == []
    broker.store.channel("t", "c", create=True, start="latest").close()
    client = broker.connect().subscribe("t", "c")
    topic.push(b"new", key="b")
    assert client.message().body == b"new"


def test_channel_behind_a_base_gets_the_records_that_were_not_replaced(broker: NsqBroker) -> None:
    topic = broker.store.create_topic("t", cleanup_policy="compact", history="1 day")
    broker.store.channel("t", "c", create=True).close()
    topic.push_many([b"a1", b"b1", b"c1", b"b2"], keys=list("abcb"))
    pass_history(broker.store)
    client = broker.connect().subscribe("t", "c")
    bodies = []
    for _ in range(3):
        message = client.message()
        bodies.append(message.body)
        client.send(b"FIN %b\n" % message.id)
    assert bodies == [b"a1", b"c1", b"b2"]
