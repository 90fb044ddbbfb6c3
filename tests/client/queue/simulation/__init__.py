"""Simulates one share group: its workers, the leaders of its partitions and its share coordinator."""
