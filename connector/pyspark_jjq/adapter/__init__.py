"""The SQL catalog, and the adapter of the format. The classes in `java/` pass Spark's calls to `requests`."""

LINK_VERSION = "1"  # must equal that of Host.java; raise both when a request or reply changes
