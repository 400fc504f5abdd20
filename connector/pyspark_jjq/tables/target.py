"""The table that a call changes, with its alias."""

from dataclasses import dataclass, field

from pyspark.sql import DataFrame

from pyspark_jjq.tables.catalog_name import CatalogName
from pyspark_jjq.tables.frame_columns import ReturnedFrames
from pyspark_jjq.tables.sql_text import quote_name


@dataclass(frozen=True)
class Target:
    name: CatalogName
    topic: str
    alias: str | None = None
    returned_frames: ReturnedFrames = field(default_factory=ReturnedFrames)

    @property
    def qualifier(self) -> tuple[str, ...]:
        """The names that can precede a column's."""
        return self.name.parts if self.alias is None else (self.alias,)

    @property
    def sql(self) -> str:
        return self.name.sql if self.alias is None else f"{self.name.sql} AS {quote_name(self.alias)}"

    def read(self) -> DataFrame:
        frame = self.name.read()
        return frame if self.alias is None else frame.alias(self.alias)
