"""jjq: a message log with an infinite, replayable history that is also a table.

```python
import jjq

with jjq.open("data/jjq") as store:
    greetings = store.create_topic("greetings", exist_ok=True)
    position = greetings.push(b"hello", key=b"greeting")
    greetings.to_pandas()
```
"""

import typing as _typing

from jjq.base.release import VERSION as _VERSION
from jjq.errors import (
    BrokerUnavailable,
    ChannelNotFound,
    CommitConflict,
    DamagedSegment,
    DataLoss,
    DeliveryExpired,
    Forbidden,
    GroupBusy,
    GroupNotFound,
    InvalidArgument,
    InvalidName,
    JjqError,
    KeyMoved,
    ObjectStoreUnavailable,
    OffsetOutOfRange,
    PipeExists,
    PipeNotFound,
    ProtocolMismatch,
    RecordTooLarge,
    RegistryUnavailable,
    SchemaMismatch,
    StagedFileMissing,
    StaleChange,
    StoreClosed,
    StoreError,
    StoreFormat,
    StoreNotFound,
    StoreReadOnly,
    SubscriberBusy,
    SubscriberExists,
    SubscriberNotFound,
    TooManyRequests,
    TopicDeleted,
    TopicExists,
    TopicFull,
    TopicInUse,
    TopicNotFound,
    Unauthorized,
    WriterConflict,
)

if _typing.TYPE_CHECKING:  # noqa: TID251 - lazy imports would bypass the guard in `_exports`
    from jjq.access.read_point import ReadPoint
    from jjq.access.stage import Stage
    from jjq.access.topic_log import TopicReader
    from jjq.api.consume.channel import Channel, Delivery
    from jjq.api.consume.groups import GroupInfo, GroupMember, GroupPartition
    from jjq.api.consume.pubsub import PubSub
    from jjq.api.consume.subscriber import Subscriber
    from jjq.api.produce.accumulator import PushFuture
    from jjq.api.produce.producer import Producer
    from jjq.api.topic import Topic
    from jjq.config import TopicConfig
    from jjq.history.versions import Version
    from jjq.model import (
        ChannelCounts,
        Commit,
        ConsumerInfo,
        ObjectInfo,
        PartitionLag,
        PartitionOffsets,
        Position,
        PositionRange,
        Positions,
        Record,
        SegmentInfo,
        Slice,
        StagedFile,
        TopicOffsets,
        WriterInfo,
    )
    from jjq.pipe_settings import PipeInfo
    from jjq.reports import (
        BrokerInfo,
        DeltaExport,
        LostRange,
        MaintenanceReport,
        Problem,
        RepairReport,
        VacuumReport,
        VerifyReport,
    )
    from jjq.store import Store, connect
    from jjq.store import open_store as open  # noqa: A004 - used as jjq.open
else:
    from jjq._exports import list_names as __dir__  # noqa: F401
    from jjq._exports import load_export as __getattr__  # noqa: F401

__version__ = _VERSION

__all__ = [
    "BrokerInfo",
    "BrokerUnavailable",
    "Channel",
    "ChannelCounts",
    "ChannelNotFound",
    "Commit",
    "CommitConflict",
    "ConsumerInfo",
    "DamagedSegment",
    "DataLoss",
    "Delivery",
    "DeliveryExpired",
    "DeltaExport",
    "Forbidden",
    "GroupBusy",
    "GroupInfo",
    "GroupMember",
    "GroupNotFound",
    "GroupPartition",
    "InvalidArgument",
    "InvalidName",
    "JjqError",
    "KeyMoved",
    "LostRange",
    "MaintenanceReport",
    "ObjectInfo",
    "ObjectStoreUnavailable",
    "OffsetOutOfRange",
    "PartitionLag",
    "PartitionOffsets",
    "PipeExists",
    "PipeInfo",
    "PipeNotFound",
    "Position",
    "PositionRange",
    "Positions",
    "Problem",
    "Producer",
    "ProtocolMismatch",
    "PubSub",
    "PushFuture",
    "ReadPoint",
    "Record",
    "RecordTooLarge",
    "RegistryUnavailable",
    "RepairReport",
    "SchemaMismatch",
    "SegmentInfo",
    "Slice",
    "Stage",
    "StagedFile",
    "StagedFileMissing",
    "StaleChange",
    "Store",
    "StoreClosed",
    "StoreError",
    "StoreFormat",
    "StoreNotFound",
    "StoreReadOnly",
    "Subscriber",
    "SubscriberBusy",
    "SubscriberExists",
    "SubscriberNotFound",
    "TooManyRequests",
    "Topic",
    "TopicConfig",
    "TopicDeleted",
    "TopicExists",
    "TopicFull",
    "TopicInUse",
    "TopicNotFound",
    "TopicOffsets",
    "TopicReader",
    "Unauthorized",
    "VacuumReport",
    "VerifyReport",
    "Version",
    "WriterConflict",
    "WriterInfo",
    "connect",
    "open",
]
