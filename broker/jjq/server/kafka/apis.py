"""The requests that the broker answers, with their versions and fields. `fields.parse` describes the notation.

Only Metadata and assignments identify topics by ID. Some clients send a version without asking for the supported ones,
so a few are older than any in Kafka 4.
"""

from dataclasses import dataclass

from jjq.server.kafka.fields import Field, parse


@dataclass(frozen=True, eq=False)
class Api:
    name: str
    key: int
    min_version: int
    max_version: int
    first_flexible: int  # from this version on, lengths are varints and structs end with tagged fields
    request: tuple[Field, ...]
    response: tuple[Field, ...]


APIS: dict[int, Api] = {}


def _api(name: str, key: int, versions: tuple[int, int], request: str, response: str, flexible: int = 1 << 15) -> Api:
    APIS[key] = Api(name, key, *versions, flexible, parse(request), parse(response))
    return APIS[key]


# fmt: off
API_VERSIONS = _api("ApiVersions", 18, (0, 3), flexible=3,
    request="client_software_name@3:string client_software_version@3:string",
    response="error_code:int16 api_keys:[api_key:int16 min_version:int16 max_version:int16] throttle_time_ms@1:int32")
# Clients ignore the leader epochs before version 9.
_api("Metadata", 3, (0, 12), flexible=9,
    request="""topics?1:[topic_id@10:uuid name?10:string] allow_auto_topic_creation@4:bool=true
        include_cluster_authorized_operations@8-10:bool include_topic_authorized_operations@8:bool""",
    response="""throttle_time_ms@3:int32 brokers:[node_id:int32 host:string port:int32 rack@1?:string=null]
        cluster_id@2?:string=null controller_id@1:int32=-1
        topics:[error_code:int16 name?12:string topic_id@10:uuid is_internal@1:bool
            partitions:[error_code:int16 partition_index:int32 leader_id:int32 leader_epoch@7:int32=-1
                replica_nodes:[]int32 isr_nodes:[]int32 offline_replicas@5:[]int32]
            authorized_operations@8:int32=-0x80000000]
        authorized_operations@8-10:int32=-0x80000000""")
_api("SaslHandshake", 17, (0, 1),
    request="mechanism:string",
    response="error_code:int16 mechanisms:[]string")
_api("SaslAuthenticate", 36, (0, 1),
    request="auth_bytes:bytes",
    response="error_code:int16 error_message?:string auth_bytes:bytes session_lifetime_ms@1:int64")

# Produce starts at 0, because librdkafka otherwise stops compressing.
PRODUCE = _api("Produce", 0, (0, 8),
    request="""transactional_id@3?:string=null acks:int16 timeout_ms:int32
        topic_data:[name:string partition_data:[index:int32 records?:bytes]]""",
    response="""responses:[name:string
            partition_responses:[index:int32 error_code:int16 base_offset:int64 log_append_time_ms@2:int64=-1
                log_start_offset@5:int64=-1 record_errors@8:[batch_index:int32 batch_index_error_message?:string=null]
                error_message@8?:string=null]]
        throttle_time_ms@1:int32""")
_api("InitProducerId", 22, (0, 4), flexible=2,
    request="transactional_id?:string transaction_timeout_ms:int32 producer_id@3:int64=-1 producer_epoch@3:int16=-1",
    response="throttle_time_ms:int32 error_code:int16 producer_id:int64=-1 producer_epoch:int16")
FETCH = _api("Fetch", 1, (4, 11),
    request="""replica_id:int32 max_wait_ms:int32 min_bytes:int32 max_bytes:int32 isolation_level:int8
        session_id@7:int32 session_epoch@7:int32=-1
        topics:[topic:string partitions:[partition:int32 current_leader_epoch@9:int32=-1 fetch_offset:int64
            log_start_offset@5:int64=-1 partition_max_bytes:int32]]
        forgotten_topics_data@7:[topic:string partitions:[]int32] rack_id@11:string""",
    response="""throttle_time_ms:int32 error_code@7:int16 session_id@7:int32
        responses:[topic:string
            partitions:[partition_index:int32 error_code:int16 high_watermark:int64 last_stable_offset:int64=-1
                log_start_offset@5:int64=-1 aborted_transactions?:[producer_id:int64 first_offset:int64]
                preferred_read_replica@11:int32=-1 records?:bytes]]""")
_api("ListOffsets", 2, (1, 7), flexible=6,
    request="""replica_id:int32 isolation_level@2:int8
        topics:[name:string partitions:[partition_index:int32 current_leader_epoch@4:int32=-1 timestamp:int64]]""",
    response="""throttle_time_ms@2:int32 topics:[name:string
        partitions:[partition_index:int32 error_code:int16 timestamp:int64=-1 offset:int64=-1
            leader_epoch@4:int32=-1]]""")
_api("OffsetForLeaderEpoch", 23, (2, 3),
    request="""replica_id@3:int32=-2
        topics:[topic:string partitions:[partition:int32 current_leader_epoch:int32 leader_epoch:int32]]""",
    response="""throttle_time_ms:int32
        topics:[topic:string partitions:[error_code:int16 partition:int32 leader_epoch:int32=-1 end_offset:int64=-1]]""")

_api("CreateTopics", 19, (0, 4),
    request="""topics:[name:string num_partitions:int32 replication_factor:int16
            assignments:[partition_index:int32 broker_ids:[]int32] configs:[name:string value?:string]]
        timeout_ms:int32 validate_only@1:bool""",
    response="throttle_time_ms@2:int32 topics:[name:string error_code:int16 error_message@1?:string]")
_api("DeleteTopics", 20, (0, 3),
    request="topic_names:[]string timeout_ms:int32",
    response="throttle_time_ms@1:int32 responses:[name:string error_code:int16]")
_api("CreatePartitions", 37, (0, 1),
    request="topics:[name:string count:int32 assignments?:[broker_ids:[]int32]] timeout_ms:int32 validate_only:bool",
    response="throttle_time_ms:int32 results:[name:string error_code:int16 error_message?:string=null]")
_api("DescribeConfigs", 32, (0, 2),
    request="""resources:[resource_type:int8 resource_name:string configuration_keys?:[]string]
        include_synonyms@1:bool""",
    response="""throttle_time_ms:int32
        results:[error_code:int16 error_message?:string resource_type:int8 resource_name:string
            configs:[name:string value?:string read_only:bool config_source@1:int8=-1 is_default@0-0:bool
                is_sensitive:bool synonyms@1:[name:string value?:string source:int8]]]""")
_ALTER_CONFIGS_RESPONSE = """throttle_time_ms:int32
    responses:[error_code:int16 error_message?:string resource_type:int8 resource_name:string]"""
_api("IncrementalAlterConfigs", 44, (0, 0),
    request="""resources:[resource_type:int8 resource_name:string
        configs:[name:string config_operation:int8 value?:string]] validate_only:bool""",
    response=_ALTER_CONFIGS_RESPONSE)
_api("AlterConfigs", 33, (0, 1),
    request="""resources:[resource_type:int8 resource_name:string configs:[name:string value?:string]]
        validate_only:bool""",
    response=_ALTER_CONFIGS_RESPONSE)
_api("DeleteRecords", 21, (0, 1),
    request="topics:[name:string partitions:[partition_index:int32 offset:int64]] timeout_ms:int32",
    response="""throttle_time_ms:int32
        topics:[name:string partitions:[partition_index:int32 low_watermark:int64 error_code:int16]]""")
_api("DescribeLogDirs", 35, (0, 2), flexible=2,
    request="topics?:[topic:string partitions:[]int32]",
    response="""throttle_time_ms:int32 results:[error_code:int16 log_dir:string
        topics:[name:string partitions:[partition_index:int32 partition_size:int64 offset_lag:int64 is_future_key:bool]]]""")

_api("FindCoordinator", 10, (0, 3), flexible=3,
    request="key:string key_type@1:int8",
    response="throttle_time_ms@1:int32 error_code:int16 error_message@1?:string node_id:int32 host:string port:int32")
_api("JoinGroup", 11, (0, 9), flexible=6,
    request="""group_id:string session_timeout_ms:int32 rebalance_timeout_ms@1:int32=-1 member_id:string
        group_instance_id@5?:string=null protocol_type:string protocols:[name:string metadata:bytes]
        reason@8?:string=null""",
    response="""throttle_time_ms@2:int32 error_code:int16 generation_id:int32=-1 protocol_type@7?:string=null
        protocol_name?7:string leader:string skip_assignment@9:bool member_id:string
        members:[member_id:string group_instance_id@5?:string=null metadata:bytes]""")
_api("SyncGroup", 14, (0, 5), flexible=4,
    request="""group_id:string generation_id:int32 member_id:string group_instance_id@3?:string=null
        protocol_type@5?:string=null protocol_name@5?:string=null assignments:[member_id:string assignment:bytes]""",
    response="""throttle_time_ms@1:int32 error_code:int16 protocol_type@5?:string=null protocol_name@5?:string=null
        assignment:bytes""")
_api("Heartbeat", 12, (0, 4), flexible=4,
    request="group_id:string generation_id:int32 member_id:string group_instance_id@3?:string=null",
    response="throttle_time_ms@1:int32 error_code:int16")
_api("LeaveGroup", 13, (0, 5), flexible=4,
    request="""group_id:string member_id@0-2:string
        members@3:[member_id:string group_instance_id?:string=null reason@5?:string=null]""",
    response="""throttle_time_ms@1:int32 error_code:int16
        members@3:[member_id:string group_instance_id?:string error_code:int16]""")
_api("OffsetCommit", 8, (1, 9), flexible=8,
    request="""group_id:string generation_id_or_member_epoch:int32 member_id:string group_instance_id@7?:string=null
        retention_time_ms@2-4:int64=-1
        topics:[name:string partitions:[partition_index:int32 committed_offset:int64 committed_leader_epoch@6:int32=-1
            commit_timestamp@1-1:int64=-1 committed_metadata?:string]]""",
    response="throttle_time_ms@3:int32 topics:[name:string partitions:[partition_index:int32 error_code:int16]]")
_COMMITTED_OFFSETS = """[name:string partitions:[partition_index:int32 committed_offset:int64 committed_leader_epoch@5:int32=-1
    metadata?:string error_code:int16]]"""
_api("OffsetFetch", 9, (1, 9), flexible=6,
    request="""group_id@0-7:string topics@0-7?2:[name:string partition_indexes:[]int32]
        groups@8:[group_id:string member_id@9?:string=null member_epoch@9:int32=-1
            topics?:[name:string partition_indexes:[]int32]]
        require_stable@7:bool""",
    response=f"""throttle_time_ms@3:int32 topics@0-7:{_COMMITTED_OFFSETS} error_code@2-7:int16
        groups@8:[group_id:string topics:{_COMMITTED_OFFSETS} error_code:int16]""")
_api("OffsetDelete", 47, (0, 0),
    request="group_id:string topics:[name:string partitions:[partition_index:int32]]",
    response="""error_code:int16 throttle_time_ms:int32
        topics:[name:string partitions:[partition_index:int32 error_code:int16]]""")
_api("DescribeGroups", 15, (0, 5), flexible=5,
    request="groups:[]string include_authorized_operations@3:bool",
    response="""throttle_time_ms@1:int32
        groups:[error_code:int16 group_id:string group_state:string protocol_type:string protocol_data:string
            members:[member_id:string group_instance_id@4?:string=null client_id:string client_host:string
                member_metadata:bytes member_assignment:bytes]
            authorized_operations@3:int32=-0x80000000]""")
_api("ListGroups", 16, (0, 5), flexible=3,
    request="states_filter@4:[]string types_filter@5:[]string",
    response="""throttle_time_ms@1:int32 error_code:int16
        groups:[group_id:string protocol_type:string group_state@4:string group_type@5:string]""")
_api("DeleteGroups", 42, (0, 2), flexible=2,
    request="groups_names:[]string",
    response="throttle_time_ms:int32 results:[group_id:string error_code:int16]")
_api("ConsumerGroupHeartbeat", 68, (0, 1), flexible=0,
    request="""group_id:string member_id:string member_epoch:int32 instance_id?:string=null rack_id?:string=null
        rebalance_timeout_ms:int32=-1 subscribed_topic_names?:[]string=null subscribed_topic_regex@1?:string=null
        server_assignor?:string=null topic_partitions?:[topic_id:uuid partitions:[]int32]""",
    response="""throttle_time_ms:int32 error_code:int16 error_message?:string=null member_id?:string=null
        member_epoch:int32 heartbeat_interval_ms:int32 assignment?:{topic_partitions:[topic_id:uuid partitions:[]int32]}""")
_ASSIGNMENT = "{topic_partitions:[topic_id:uuid topic_name:string partitions:[]int32]}"
_api("ConsumerGroupDescribe", 69, (0, 1), flexible=0,
    request="group_ids:[]string include_authorized_operations:bool",
    response=f"""throttle_time_ms:int32
        groups:[error_code:int16 error_message?:string=null group_id:string group_state:string group_epoch:int32
            assignment_epoch:int32 assignor_name:string
            members:[member_id:string instance_id?:string rack_id?:string member_epoch:int32 client_id:string
                client_host:string subscribed_topic_names:[]string subscribed_topic_regex?:string
                assignment:{_ASSIGNMENT} target_assignment:{_ASSIGNMENT} member_type@1:int8=-1]
            authorized_operations:int32=-0x80000000]""")
_PRODUCER = "transactional_id:string producer_id:int64 producer_epoch:int16"
# Later versions of these four are for brokers, or for producers that get a new epoch with each transaction.
_api("AddPartitionsToTxn", 24, (0, 3), flexible=3,
    request="""v3_and_below_transactional_id:string v3_and_below_producer_id:int64 v3_and_below_producer_epoch:int16
        v3_and_below_topics:[name:string partitions:[]int32]""",
    response="""throttle_time_ms:int32 results_by_topic_v3_and_below:[name:string
        results_by_partition:[partition_index:int32 partition_error_code:int16]]""")
_api("AddOffsetsToTxn", 25, (0, 3), flexible=3,
    request=f"{_PRODUCER} group_id:string",
    response="throttle_time_ms:int32 error_code:int16")
_api("EndTxn", 26, (0, 3), flexible=3,
    request=f"{_PRODUCER} committed:bool",
    response="throttle_time_ms:int32 error_code:int16")
_api("TxnOffsetCommit", 28, (0, 3), flexible=3,
    request="""transactional_id:string group_id:string producer_id:int64 producer_epoch:int16 generation_id@3:int32=-1
        member_id@3:string group_instance_id@3?:string=null
        topics:[name:string partitions:[partition_index:int32 committed_offset:int64 committed_leader_epoch@2:int32=-1
            committed_metadata?:string]]""",
    response="throttle_time_ms:int32 topics:[name:string partitions:[partition_index:int32 error_code:int16]]")
_api("DescribeProducers", 61, (0, 0), flexible=0,
    request="topics:[name:string partition_indexes:[]int32]",
    response="""throttle_time_ms:int32 topics:[name:string
        partitions:[partition_index:int32 error_code:int16 error_message?:string=null
            active_producers:[producer_id:int64 producer_epoch:int32 last_sequence:int32=-1 last_timestamp:int64=-1
                coordinator_epoch:int32 current_txn_start_offset:int64=-1]]]""")
_api("DescribeTransactions", 65, (0, 0), flexible=0,
    request="transactional_ids:[]string",
    response="""throttle_time_ms:int32 transaction_states:[error_code:int16 transactional_id:string
        transaction_state:string transaction_timeout_ms:int32 transaction_start_time_ms:int64 producer_id:int64
        producer_epoch:int16 topics:[topic:string partitions:[]int32]]""")
_api("ListTransactions", 66, (0, 1), flexible=0,
    request="state_filters:[]string producer_id_filters:[]int64 duration_filter@1:int64=-1",
    response="""throttle_time_ms:int32 error_code:int16 unknown_state_filters:[]string
        transaction_states:[transactional_id:string producer_id:int64 transaction_state:string]""")
# fmt: on
