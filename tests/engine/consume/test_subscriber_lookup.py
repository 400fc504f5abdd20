"""Opening a subscriber while its topic is deleted."""

import pytest

import jjq
from jjq.engine.consume import subscriber_admin


def test_subscriber_is_not_found_if_its_topic_is_deleted_during_the_lookup(tmp_path, monkeypatch):
    find_topic = subscriber_admin.find_topic

    def delete_and_find(*arguments):
        store.delete_topic("t")
        return find_topic(*arguments)

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t")
        store.create_subscriber("t", "s").close()
        monkeypatch.setattr(subscriber_admin, "find_topic", delete_and_find)
        with pytest.raises(jjq.SubscriberNotFound):
            store.subscriber("s")
