"""Whether the tests' shared Spark session runs format("jjq") through the adapter, which it does by default."""

import os

ADAPTER_SETTING = "spark.jjq.formatAdapter"
ADAPTER_VARIABLE = "JJQ_TEST_FORMAT_ADAPTER"
USES_ADAPTER = os.environ.get(ADAPTER_VARIABLE, "true") == "true"

# The settings of that session on which the format's tests rely.
SHARED_SETTINGS = {
    "spark.master": "local[2]",
    "spark.default.parallelism": "2",
    "spark.sql.shuffle.partitions": "2",
    "spark.sql.session.timeZone": "UTC",
}
