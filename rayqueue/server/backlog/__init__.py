"""Keeps the backlog of a slow stage, and bounds it. Both parts run in the group coordinators.

`holds` makes retention wait for named stages. `room` decides when sources and stages wait for their readers, and
`room_service` collects the measurements for that. The models are PostgreSQL's replication slots and Pravega's retention
by consumption.
"""
