"""Copies an Iceberg table to Parquet with Spark, which reads it with Iceberg's Java library.

Usage: python spark_table.py JAR METADATA_FILE CONDITION OUTPUT_DIRECTORY
"""

import sys

from pyspark.sql import SparkSession

jar, metadata_file, condition, output = sys.argv[1:]
settings = {
    "spark.jars": jar,
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS",
    "spark.sql.catalog.default_iceberg": "org.apache.iceberg.spark.SparkCatalog",
    "spark.sql.catalog.default_iceberg.type": "hadoop",
    "spark.sql.catalog.default_iceberg.warehouse": f"{output}-warehouse",
}
with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
    spark.read.format("iceberg").load(metadata_file).where(condition).write.parquet(output)
