"""An application from its first `register` to `spark.stop()`, during which temporary files and the host disappear.

Argument: a store with a topic `flights`. Prints as JSON what it saw. Its children get SIGUSR1 after the host has died.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

from pyspark import SparkFiles
from pyspark.sql import SparkSession

import jjq
import pyspark_jjq
from tests.support.cluster import wait_until
from tests.support.host_processes import descendants, hosts, is_running

path, told = sys.argv[1], {}
settings = {"spark.ui.enabled": False, "spark.task.cpus": 3}
spark = SparkSession.builder.master("local[3]").config(map=settings).getOrCreate()
with mock.patch("subprocess.Popen", side_effect=AssertionError("register has started a compiler")):
    pyspark_jjq.register_catalog(spark, path=path)
rows = spark.readStream.format("jjq").load(path, topic="flights", startingOffsets="earliest")
query = rows.writeStream.format("jjq").start(path, topic="copy", checkpointLocation="checkpoint")
query.processAllAvailable()
children, [host] = descendants(os.getpid(), "python:"), hosts(os.getpid())

for folder in (SparkFiles.getRootDirectory(), *Path(tempfile.gettempdir()).glob("jjq-*")):
    shutil.rmtree(folder)
with jjq.open(path) as store:
    store.topic("flights").push({"carrier": "UA", "delay": 40})
query.processAllAvailable()
told["kept its children"] = all(map(is_running, children))

if is_running(host):
    os.kill(host, signal.SIGKILL)
wait_until(lambda: not is_running(host))
for pid in children:
    os.kill(pid, signal.SIGUSR1)
    wait_until(Path(f"{pid}.logged").exists)
told["delays"] = sorted(row.delay for row in spark.table("jjq.copy").collect())
told["cores"] = spark._jvm.java.lang.Runtime.getRuntime().availableProcessors()

children |= descendants(os.getpid(), "pyspark_jjq.host")
spark.stop()
wait_until(lambda: not query.isActive and not any(map(is_running, children)))
told["error"] = query._jsq.exception().get().getCause().toString()
print(json.dumps(told))
