"""Conditions on 32-bit floats, for which Spark widens the column and DuckDB rounds the literal."""

from dataclasses import dataclass

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.errors import InvalidArgument
from jjq.filters.predicates import Junction


@dataclass(frozen=True)
class BothReadings(Junction):
    """A condition as Spark and as DuckDB evaluate it. Pruning keeps the rows of both, and they must agree on each."""

    literals: tuple[str, ...] = ()

    def mask(self, batch: pa.RecordBatch) -> pa.Array:
        spark_mask, duckdb_mask = (reading.mask(batch).fill_null(False) for reading in self.terms)
        if pc.xor(spark_mask, duckdb_mask).true_count:
            example = self.literals[0]
            raise InvalidArgument(
                f"a 32-bit float cannot hold {', '.join(self.literals[:5])} exactly, and the rounding decides whether "
                f"a row matches, so nothing was changed; write CAST('{example}' AS FLOAT) to compare as store.sql does, "
                f"or CAST('{example}' AS DOUBLE) to compare as Spark does"
            )
        return spark_mask
