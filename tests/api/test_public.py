"""The public names that `jjq` exports."""

import jjq

NAMES = [
    "BrokerInfo", "BrokerUnavailable", "Channel", "ChannelCounts", "ChannelNotFound", "Commit", "CommitConflict", "ConsumerInfo", "DamagedSegment",
    "DataLoss", "Delivery", "DeliveryExpired", "DeltaExport", "Forbidden", "GroupBusy", "GroupInfo", "GroupMember", "GroupNotFound", "GroupPartition",
    "InvalidArgument", "InvalidName", "JjqError", "KeyMoved",
    "LostRange", "MaintenanceReport", "ObjectInfo", "ObjectStoreUnavailable", "OffsetOutOfRange", "PartitionLag", "PartitionOffsets",
    "PipeExists", "PipeInfo", "PipeNotFound", "Position",
    "PositionRange", "Positions", "Problem", "Producer", "ProtocolMismatch", "PubSub", "PushFuture", "ReadPoint", "Record", "RecordTooLarge",
    "RegistryUnavailable", "RepairReport", "SchemaMismatch", "SegmentInfo", "Slice", "Stage", "StagedFile", "StagedFileMissing", "StaleChange", "Store",
    "StoreClosed", "StoreError", "StoreFormat", "StoreNotFound", "StoreReadOnly", "Subscriber", "SubscriberBusy",
    "SubscriberExists", "SubscriberNotFound", "TooManyRequests", "Topic", "TopicConfig", "TopicDeleted", "TopicExists",
    "TopicFull", "TopicInUse", "TopicNotFound", "TopicOffsets", "TopicReader", "Unauthorized", "VacuumReport", "VerifyReport", "Version", "WriterConflict",
    "WriterInfo", "connect", "open",
]  # fmt: skip


def test_public_names_match_the_expected_list() -> None:
    assert sorted(jjq.__all__) == NAMES


def test_every_public_name_exists() -> None:
    assert not [name for name in jjq.__all__ if not hasattr(jjq, name)]


def test_topic_lists_only_its_public_members(tmp_path) -> None:
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        assert [name for name in dir(topic) if not name.startswith("_")] == [
            "aget", "aget_many", "apush", "apush_many", "change_feed", "config", "count", "created_at", "delete", "delete_many", "describe", "empty", "get", "get_many", "head", "id", "key", "name",
            "offset_for_timestamp", "offsets", "partitions", "pause", "paused", "plan", "push", "push_file", "push_many", "push_table", "read", "records", "refresh",
            "resolve", "scan_polars", "schema", "schema_version", "segments", "table", "to_pandas", "to_polars", "trim", "unpause", "versions",
        ]  # fmt: skip
        assert topic.check_partition(0) == 0


def test_subscriber_lists_only_its_public_members(tmp_path) -> None:
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t")
        subscriber = store.create_subscriber("t")
        assert [name for name in dir(subscriber) if not name.startswith("_")] == [
            "aclose", "acommit", "apoll", "close", "commit", "created_at", "describe", "id", "lag", "name", "on_data_loss", "peek", "poll", "pop",
            "positions", "seek", "skipped", "sleep", "topic", "wakeup",
        ]  # fmt: skip
        assert subscriber.polled() == {}
