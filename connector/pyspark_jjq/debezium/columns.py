"""The names that this module had in version 0.5.0."""

from jjq.debezium.columns import contradicts, parse_columns
from jjq.decoding.connect_types import DECODING_ERRORS, ConnectSchema, column_of
from jjq.decoding.declared import DeclaredType as Column

__all__ = ["DECODING_ERRORS", "Column", "ConnectSchema", "column_of", "contradicts", "parse_columns"]
