"""Runs SQL statements in Spark with Delta Lake. The arguments are a JSON list of them, and MinIO's port."""

import json
import sys

from pyspark.sql import SparkSession

from tests.support.services import ACCESS_KEY, HOST, REGION, SECRET_KEY


def session(settings=None):
    usual = {
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.codegen.wholeStage": "false",
        "spark.sql.shuffle.partitions": "1",
        "spark.databricks.delta.snapshotPartitions": "1",
    }
    return SparkSession.builder.master("local[1]").config(map=usual | (settings or {})).getOrCreate()


if __name__ == "__main__":
    s3 = {
        "endpoint": f"http://{HOST}:{sys.argv[2]}",
        "endpoint.region": REGION,
        "path.style.access": "true",
        "aws.credentials.provider": "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
        "access.key": ACCESS_KEY,
        "secret.key": SECRET_KEY,
    }
    settings = {f"spark.hadoop.fs.s3a.{name}": value for name, value in s3.items()}
    spark = session(settings)
    for statement in json.loads(sys.argv[1]):
        spark.sql(statement).collect()
