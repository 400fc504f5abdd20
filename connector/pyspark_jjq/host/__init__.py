"""The Python processes that answer a JVM's adapter. docs/internals/spark-host.md describes them and their link."""
