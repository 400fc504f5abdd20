"""The connector's cached stores. Unlike `readers`, this module can be imported on every Spark version."""

from pyspark_jjq import stores


def close_stores() -> None:
    """Close the connector's cached stores. Leaked descriptors would pass the select() limit and break py4j callbacks."""
    while stores._opened:
        _, (_, opened) = stores._opened.popitem()
        opened.close()
