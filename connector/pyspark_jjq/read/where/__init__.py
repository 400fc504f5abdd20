"""Translation of Spark's columns and pushed-down filters for the library's predicates."""
