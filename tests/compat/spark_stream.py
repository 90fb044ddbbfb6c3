"""Copies the new records of an Iceberg table to Parquet with Spark's streaming read, as the guide shows it.

Usage: python spark_stream.py JARS CATALOG_URI TABLE OUTPUT_DIRECTORY

For each line of its input, the program continues the stream from its checkpoint to the end of the table, and prints
"done".
"""

import sys

from pyspark.sql import SparkSession

jars, catalog_uri, table, output = sys.argv[1:]
settings = {
    "spark.driver.extraClassPath": jars,
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
    "spark.sql.catalog.rayqueue": "org.apache.iceberg.spark.SparkCatalog",
    "spark.sql.catalog.rayqueue.type": "jdbc",
    "spark.sql.catalog.rayqueue.uri": catalog_uri.replace("sqlite:///", "jdbc:sqlite:"),
    "spark.sql.catalog.rayqueue.warehouse": f"{output}-warehouse",
    "spark.sql.catalog.rayqueue.cache-enabled": "false",
}
with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
    for _ in sys.stdin:
        reader = spark.readStream.option("streaming-skip-delete-snapshots", "true")
        # A batch then often ends in the middle of a snapshot.
        records = reader.option("streaming-max-files-per-micro-batch", 3).table(f"rayqueue.{table}")
        writer = records.writeStream.option("checkpointLocation", f"{output}-checkpoint")
        query = writer.start(output, format="parquet")
        query.processAllAvailable()
        query.stop()
        print("done", flush=True)
