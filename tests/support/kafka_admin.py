"""Single administrative requests to jjq or Kafka. Changes return their error code."""

TOPIC, FROM_TOPIC = 2, 1

# Each topic setting of Kafka 4, with a valid value. Only `remote.storage.enable`, which needs a plugin, has its default.
EVERY_SETTING = {
    "cleanup.policy": "compact,delete",
    "compression.gzip.level": "5",
    "compression.lz4.level": "5",
    "compression.type": "snappy",
    "compression.zstd.level": "-5",
    "delete.retention.ms": "100",
    "file.delete.delay.ms": "0",
    "flush.messages": "1",
    "flush.ms": "1000",
    "follower.replication.throttled.replicas": "*",
    "index.interval.bytes": "0",
    "leader.replication.throttled.replicas": "0:1,1:1",
    "local.retention.bytes": "1048576",
    "local.retention.ms": "86400000",
    "max.compaction.lag.ms": "172800000",
    "max.message.bytes": "5000",
    "message.timestamp.after.max.ms": "60000",
    "message.timestamp.before.max.ms": "60000",
    "message.timestamp.type": "LogAppendTime",
    "min.cleanable.dirty.ratio": "0.01",
    "min.compaction.lag.ms": "1000",
    "min.insync.replicas": "2",
    "preallocate": "true",
    "remote.log.copy.disable": "true",
    "remote.log.delete.on.disable": "true",
    "remote.storage.enable": "false",
    "retention.bytes": "1073741824",
    "retention.ms": "172800000",
    "segment.bytes": "2097152",
    "segment.index.bytes": "1024",
    "segment.jitter.ms": "10",
    "segment.ms": "60000",
    "unclean.leader.election.enable": "true",
}


class Admin:
    def __init__(self, wire):
        self._wire = wire

    def create(self, name, config=None, **fields):
        topic = {"name": name, "num_partitions": 1, "replication_factor": 1, "configs": _entries(config or {})}
        return self._wire.call("CreateTopics", topics=[topic | fields]).topics[0].error_code

    def alter(self, name, *entries):
        """Each entry is a name, an operation and a value."""
        configs = [dict(zip(("name", "config_operation", "value"), each, strict=True)) for each in entries]
        reply = self._wire.call("IncrementalAlterConfigs", resources=[_resource(name, configs=configs)])
        return reply.responses[0].error_code

    def replace(self, name, config, **fields):
        reply = self._wire.call("AlterConfigs", resources=[_resource(name, configs=_entries(config))], **fields)
        return reply.responses[0].error_code

    def _configs(self, name):
        return (
            self._wire.call("DescribeConfigs", resources=[_resource(name, configuration_keys=None)]).results[0].configs
        )

    def described(self, name):
        return {each.name: each.value for each in self._configs(name)}

    def overrides(self, name):
        return {each.name: each.value for each in self._configs(name) if each.config_source == FROM_TOPIC}

    def delete_records(self, name, offsets):
        """The error code and the new first offset of each partition."""
        partitions = [{"partition_index": number, "offset": offset} for number, offset in offsets.items()]
        reply = self._wire.call("DeleteRecords", topics=[{"name": name, "partitions": partitions}], timeout_ms=30_000)
        return {each.partition_index: (each.error_code, each.low_watermark) for each in reply.topics[0].partitions}


def _resource(name, **fields):
    return {"resource_type": TOPIC, "resource_name": name, **fields}


def _entries(config):
    return [{"name": name, "value": value} for name, value in config.items()]
