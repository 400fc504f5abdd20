"""The driver of test_hosts.py: `hosts_job.py BROKERS CHECKPOINT ARGUMENTS...`.

It runs the demo's job with the arguments. A second query copies `orders` through the brokers until a file `stop` exists.
"""

import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from pyspark_jjq import jobs
from spark_jobs import delays

brokers, checkpoint, *arguments = sys.argv[1:]
with jobs.session("hosts") as spark:
    spark.sparkContext.setLogLevel("WARN")
    orders = spark.readStream.format("jjq").load(broker=brokers, topic="orders", startingOffsets="earliest")
    writer = orders.select("key", "value").writeStream.format("jjq").trigger(processingTime="10 seconds")
    copy = writer.start(broker=brokers, topic="copy", checkpointLocation=checkpoint)
    delays.main(arguments, spark)
    print("delays finished", flush=True)
    while not Path("stop").exists():
        time.sleep(0.1)
    copy.processAllAvailable()
    copy.stop()
