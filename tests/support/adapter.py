"""Whether the tests' shared Spark session runs format("jjq") through the adapter, which it does by default."""

import os

ADAPTER_SETTING = "spark.jjq.formatAdapter"
ADAPTER_VARIABLE = "JJQ_TEST_FORMAT_ADAPTER"
USES_ADAPTER = os.environ.get(ADAPTER_VARIABLE, "true") == "true"
