"""The connector's cached stores. Unlike `readers`, this module can be imported on every Spark version."""

from pyspark_jjq import store_cache


def close_stores() -> None:
    """Close the connector's cached stores. Leaked descriptors would pass the select() limit and break py4j callbacks."""
    while store_cache._entries:
        store_cache._entries.popitem()[1].store.close()
