"""The names of the `SOURCE_COLUMNS`, which identify the record from which a pipe decoded a row."""

from __future__ import annotations

from jjq.decoding.names import SOURCE_COLUMNS

SOURCE_TOPIC, SOURCE_PARTITION, SOURCE_OFFSET = SOURCE_COLUMNS.names
SOURCE_POSITION = [SOURCE_PARTITION, SOURCE_OFFSET]
