"""The release's version, which `jjq.__version__` makes public."""

VERSION = "0.19.0.dev0"
