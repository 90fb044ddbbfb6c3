"""The schemas of topics: column types, field ids, schema changes and the sizes of rows."""
