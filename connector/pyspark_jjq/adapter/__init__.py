"""The SQL catalog, and the adapter of the format. The classes in `java/` pass Spark's calls to `requests`."""

LINK_VERSION = "2"  # must equal that of Host.java; raise both when a request or reply changes
SERVED_VERSIONS = ("1", LINK_VERSION)  # version 2 only adds requests
