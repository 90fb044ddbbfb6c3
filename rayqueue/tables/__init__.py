"""A topic as a table: `read_table` reads it once, and a `TableView` keeps it in memory and follows it.

Neither needs Ray. They share the rule for the latest record of a key, `datasets.latest`, with `read_topic` and the
console.
"""
