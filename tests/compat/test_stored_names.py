"""The fields of these classes become JSON in stores, checkpoints and exports, by name or by position.

Renaming or moving one would lose its stored value, often without an error. Append a new field here, and give it a default
for the JSON that lacks it. The classes themselves may be renamed or moved.
"""

import dataclasses
import pkgutil

STORED_FIELDS = {
    "jjq.access.read_point:ReadPoint": "topic_id topic places emptied_at removed redacted_at",
    "jjq.catalog.groups:Membership": "state protocol_type protocol leader members assigned_topics",
    "jjq.catalog.groups:SavedMember": """
        id instance_id client_id host session_s rebalance_s topics partitions protocols assignment progress
        handed_over""",
    "jjq.catalog.job_list:ExportRecord": "location origin topic_id ends redacted_at version ran_at is_retired starts",
    "jjq.catalog.job_list:FailedStart": "id name target query_id start_offsets failed_at target_table_id",
    "jjq.catalog.job_list:QueryFailure": "failed_at is_refusal is_certain source_offsets",
    "jjq.catalog.job_list:QueryProgress": "finished_at source_offsets",
    "jjq.catalog.pipes:PipeRebuild": "pipe_id dead_id accepts_loss",
    "jjq.config:TopicConfig": """
        sync sync_interval_ms segment_bytes segment_rows segment_age_us retention_us retention_bytes
        retention_segments retention_waits timestamps compression max_record_bytes max_batch_bytes ephemeral
        max_records when_full boot_id local_retention_us local_retention_bytes key cleanup_policy sequence_by
        kafka_settings history_us comment properties replaced_history_us""",
    "jjq.engine.resuming.acceptances:_Acceptance": "last_batch given_at",
    "jjq.engine.swaps.replaced_limits:_Usage": "topic_id topics own_bytes is_measured",
    "jjq.history.continuation:Continuation": """
        since earlier numbered_by kept starts floors highest_floors first_removed early_shifts lowest piped_floors
        earlier_removals without_rows first_id last_id originals before_rename numbered_from shifts total_shifts
        series_floors inserted""",
    "jjq.history.queries:QueryInfo": "name application application_id source_offsets targets dead_letter dead_letters",
    "jjq.history.queries:QueryRecord": """
        info is_sink checkpoint has_state resumed_at first_batch is_to_table started_at is_complete
        has_resume_writer subscribers target_version former_writer changed_target start_offsets knows_partitioning
        denied_subscribers partition_columns""",
    "jjq.history.queries:ReadTopic": "name id offsets",
    "jjq.history.queries:WrittenTopic": "name id origin",
    "jjq.history.reverted_topics:RevertedTopic": """
        id starts lineages removed emptied_at shifts copy_lineages lineage_starts""",
    "jjq.history.sink_dead_letters:TargetPosition": "origin topic_id end_offsets",
    "jjq.history.swap_record:BackdatedRange": "partition start end",
    "jjq.history.swap_record:DraftRecord": """
        mode replaces removed pipes backdated_from_end backdated_if_carried copied is_strict""",
    "jjq.history.swap_record:RevertRecord": "copy_of base_until corrected_copy",
    "jjq.history.swap_record:Succession": """
        continuation pushed_before former_ends backdated before_key changed_block_count""",
    "jjq.history.swap_record:Tenure": """
        at names origin history_from swapped_at written current_during last_visible_as first_epoch_s
        changed_settings copies_first_topic""",
    "jjq.history.topic_state:EarlierNameUse": "name next_version epoch_s",
    "jjq.history.topic_state:Emptying": "at offsets removed_before",
    "jjq.history.topic_state:ErasedTimes": "finished_at columns offset_ranges",
    "jjq.history.topic_state:FormerName": "until version name taken_at epoch_s",
    "jjq.history.topic_state:Rollback": "backed_up_at restored_at",
    "jjq.history.topic_state:StoredState": """
        tenure succession revert draft emptied had_history original_starts closed_early retention_weights kafka_routed
        redacted predecessor_redacted_at rollbacks former_names took_name_at earlier_use from_publish moving""",
    "jjq.history.versions:Change": "operation removed details",
    "jjq.history.versions:WriteDetails": "command inserted updated deleted statement_id user_metadata",
    "jjq.model:ChannelRow": "id topic_id topic name ack_timeout_us max_attempts ordered dead_letter paused created_at",
    "jjq.model:MergingFile": """
        topic_id topic partition uuid rows length crc meta_crc schema_version min_ts max_ts schema""",
    "jjq.model:StagedFile": "topic_id topic partition uuid rows length crc meta_crc schema_version min_ts max_ts",
    "jjq.model:StagedRows": "topic_id topic partition uuid rows length crc meta_crc schema_version min_ts max_ts data",
    "jjq.model:SubscriberRow": "id name topic_id on_data_loss created_at topic",
    "jjq.model:TableSnapshot": """
        uuid topic_id partition is_base start end lineage intact_from rows length crc meta_crc schema_version max_ts
        created_at key""",
    "jjq.pipe_settings:PipeSettings": """
        format registry epoch_unit timezone max_columns proto message source target key sequence_by history
        partitions schema on_error dead_letter placeholder allow_new_columns decimals""",
    "jjq.postgres.ownership:_OwnershipRecord": "token started addresses nonces renewed_at contested",
    "jjq.reports:BrokerInfo": "id flight http nsq version started_at clients cache_bytes other_urls",
    "jjq.server.auth.tokens:Token": """
        name hash read write admin records_per_s bytes_per_s created_at expires_at rotated_at previous_hash
        previous_until""",
    "jjq.server.kafka.transactions.transaction:Transaction": """
        producer epoch timeout_us previous topics phase number began_at began_on warned_on bytes held sequences
        committers writable sources is_fenced""",
    "jjq.storage.bucket.cold:ColdSettings": "url store_id home token",
    "jjq.store.delta.position:ExportPosition": "origin topic_id emptied_at redacted_at starts ends lineages name",
    "pyspark_jjq.resume_tokens:JobOptions": "writer store subscribers",
    "pyspark_jjq.resume_tokens:ResumeToken": "writer store start",
}


def field_names(path: str) -> list[str]:
    kind = pkgutil.resolve_name(path)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(kind._fields)


def test_stored_fields_keep_their_names_and_order() -> None:
    pinned_names = {path: names.split() for path, names in STORED_FIELDS.items()}
    assert {path: field_names(path) for path in STORED_FIELDS} == pinned_names
