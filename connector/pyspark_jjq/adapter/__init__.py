"""The Spark SQL catalog. The adapter in `java/` passes Spark's calls to `requests`, through the data source."""

REQUEST_OPTION = "jjq.catalog"  # a private option of the data source: the adapter's request, as JSON
