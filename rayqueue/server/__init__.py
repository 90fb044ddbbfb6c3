"""The servers: storage, replication, coordination, consumer groups and the handlers for Kafka clients.

The processes that run this code are in `rayqueue.actors`. Nothing in this package imports Ray.
"""
