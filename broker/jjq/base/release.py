"""The release's version, which `jjq.__version__` makes public. The build and the Spark adapter take it from here."""

VERSION = "0.19.0.dev0"
