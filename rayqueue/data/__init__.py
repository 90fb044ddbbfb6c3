"""The integrations with Ray Data, Ray Train and Parquet.

Every reader resolves its input to a `TopicRange` and reads it with `reader.RangeReader`. Every writer uses
`writer.RowWriter`, which writes each row exactly once.
"""
