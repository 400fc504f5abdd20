"""The Python processes that answer a JVM's adapter. docs/reference/spark-host.md describes them and their link."""
