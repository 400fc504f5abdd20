"""Applies Debezium's JSON change events to a keyed topic, for the job `cdc`."""

from pyspark_jjq.debezium.replica import Replica

__all__ = ["Replica"]
