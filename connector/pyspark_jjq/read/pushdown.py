"""The batch reader for the option pushDownPredicate."""

import logging
from collections.abc import Iterable
from dataclasses import replace

from pyspark.sql import datasource

from jjq.filters.predicates import Junction
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.batch_reader import BatchReader
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.where.filters import translate

log = logging.getLogger("jjq.spark")


class FilteringReader(BatchReader):
    """A batch read that accepts pushed-down filters.

    Spark caches one Python source plan per loaded DataFrame and reuses it without calling the source, so later uses of
    that DataFrame get the rows of the last filter. A source can neither detect nor prevent this.
    """

    def __init__(self, options: SourceOptions, rows: RowFormat) -> None:
        super().__init__(options, rows)
        self._where = rows.where
        log.warning(
            "pushDownPredicate loses rows if this DataFrame is used more than once, because Spark reuses the filtered "
            'scan; call pyspark_jjq.register(spark) before load(), or use .option("where", "delay > 15") instead'
        )

    def pushFilters(self, filters: list[datasource.Filter]) -> Iterable[datasource.Filter]:
        """Add the filters to the option `where`. Spark applies all of them again, including the untranslated ones."""
        fields = {field.name: field for field in self.rows.schema}
        predicates = (translate(spark_filter, fields) for spark_filter in filters)
        terms = tuple(predicate for predicate in predicates if predicate)
        self._pushed_filter = Junction(is_and=True, terms=terms)
        if self._where is not None:
            terms = (self._where, *terms)
        where = Junction(is_and=True, terms=terms) if terms else None
        self.rows = replace(self.rows, where=where)
        return filters
