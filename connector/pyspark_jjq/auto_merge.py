"""Delta Lake's session setting `autoMerge`."""

AUTO_MERGE = "spark.databricks.delta.schema.autoMerge.enabled"


def is_enabled(setting: str | None) -> bool:
    return (setting or "").strip().lower() == "true"
