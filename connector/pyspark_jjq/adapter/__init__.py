"""The SQL catalog, and the adapter of the format. The classes in `java/` pass Spark's calls to `requests`."""
