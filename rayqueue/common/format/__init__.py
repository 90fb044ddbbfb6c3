"""What is stored: batches, segments and their indexes, schemas, column types, and the JSON form of rows.

Consumers on the host of a replica read its files directly, so clients and servers share this package.
"""
