"""The continuous backup of a cluster. docs/development/backup.md explains why it is consistent.

`manager` runs in the active coordinator. It takes a `cut`, lets `pieces` decide what the store lacks, and commits the
backup through `ownership`. `participant` is the part of a replica actor. `restore` turns a backup into metadata and
logs.
"""
