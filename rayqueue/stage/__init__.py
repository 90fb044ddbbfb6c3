"""`map_topic`, a continuous stage that applies a function to the records of a topic exactly once.

One supervisor actor owns a pool of worker actors. Each worker is a member of the stage's consumer group, and has a
transactional producer. It commits its output and its offsets together (KIP-447). The guarantee rests on those
transactions alone. The group coordinator stores which deployment is the current one, and what its supervisor reports.
"""
