"""Applies Debezium's JSON change events to a keyed topic, for the job `cdc`."""

import sys

from jjq.debezium import alterations, events, history
from pyspark_jjq.debezium.replica import Replica

__all__ = ["Replica"]

for _module in (alterations, events, history):  # their paths until version 0.5.0
    sys.modules[f"pyspark_{_module.__name__}"] = _module
