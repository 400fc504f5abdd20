"""Readers of a whole table, as it is or as it was."""

import json
import re
from datetime import UTC, datetime

import pyarrow as pa

import jjq
from jjq.scans.lookups import aligned_rows
from tests.histories.clients import TOPIC, Refused
from tests.histories.history import View
from tests.histories.readers.base import Reader
from tests.histories.rows import KEYED, METADATA, RAW, SCHEMA, TYPED, table_of
from tests.support import readers as spark

# The current table


class Table(Reader):
    guarantee, view = "Current table", View.TABLE

    def read(self):
        return table_of(self.topic())


class Filtered(Table):
    def read(self):
        return table_of(self.topic(), where="_offset >= 0")


class Head(Table):
    def read(self):
        return self.topic().head(10**9, metadata=METADATA, latest_by_key=self.site.shape == KEYED).to_pylist()


class DefaultRows(Table):
    shapes = (KEYED,)

    def read(self):
        return self.topic().head(10**9, metadata=[name for name in METADATA if name != "_offset"]).to_pylist()


class Lookup(Table):
    shapes = (KEYED,)

    def read(self):
        return self.topic().get_many(range(100), metadata=METADATA).to_pylist()


class LookupInCopy(Lookup):
    """Repeats its lookup, which earns a decoded copy of the table. A `get` first updates only one partition of that."""

    def read(self):
        self.topic().get(self.random.randrange(100))
        super().read()
        return super().read()


class AlignedLookup(Lookup):
    """The call behind `pyspark_jjq.lookup`."""

    def read(self):
        topic = self.topic()
        keys = pa.table({"id": range(100)}, topic.select(["id"]))
        aligned = aligned_rows(topic, keys, list(SCHEMA))
        return aligned.rows.filter(aligned.is_found).to_pylist()


class Sql(Table):
    is_ordered = False

    def read(self):
        columns = "*" if self.site.shape == RAW else ", ".join([*SCHEMA, *METADATA])
        relation = self.store.sql(f"SELECT {columns} FROM {TOPIC}")
        try:
            return relation.to_arrow_table().to_pylist()
        except Exception as error:  # DuckDB keeps only the text of a scan's error
            if not (names := re.findall(r"jjq\.errors\.(\w+): (.*)", str(error))):
                raise
            raise Refused(getattr(jjq, names[-1][0]).code, names[-1][1]) from error


class Slices(Table):
    shapes, binds_handle = (TYPED, RAW), True

    def read(self):
        found = self.store.offsets([TOPIC]).get(TOPIC)
        if found is None:
            raise Refused("topic_not_found", "the offsets omit the topic")
        planner = self.store.reader(found.id, TOPIC)
        slices = [one for at in found.partitions for one in planner.plan(at.partition, at.start, at.end)]
        return [row for batch in self.store.read_slices(slices, metadata=METADATA) for row in batch.to_pylist()]


class HttpTable(Table):
    def read(self):
        return self.http("table", max=10_000, all_records=json.dumps(self.site.shape != KEYED))["records"]


class SparkTable(Table):
    is_ordered = False

    def read(self):
        reader = spark.batch(self.store, latestByKey=self.site.shape == KEYED, **self.spark_columns)
        return spark.rows(reader, reader.partitions())


# An earlier table


class AtVersion(Reader):
    guarantee, view, binds_handle = "Table at a version", View.PAST, True

    def read(self):
        version = self.topic().versions(1)[0].version if self.position is None else self.position
        rows, self.position = table_of(self.topic(), version=version), version
        return rows


class AtTime(Reader):
    guarantee, view, shapes = "Keyed table at a time", View.PAST, (KEYED,)

    def read(self):
        end = self.position or datetime.now(UTC)
        rows, self.position = table_of(self.topic(), end=end), end
        return rows
