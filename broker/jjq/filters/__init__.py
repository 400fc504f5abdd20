"""Row filters: predicates in Spark's SQL, which skip files and select rows."""
