"""The names of the `SOURCE` columns, which hold a row's origin: the record that a pipe decoded it from."""

from __future__ import annotations

from jjq.decoding.names import SOURCE

SOURCE_TOPIC, SOURCE_PARTITION, SOURCE_OFFSET = SOURCE.names
SOURCE_POSITION = [SOURCE_PARTITION, SOURCE_OFFSET]
