"""The integrations with Ray Data and Ray Train.

Every reader resolves its input to a `TopicRange` and reads it with `reader.RangeReader`. Every writer uses
`writer.RowWriter`, which writes each row exactly once.
"""
