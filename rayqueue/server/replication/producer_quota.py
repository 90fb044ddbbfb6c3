"""Divides the places for idempotent producers in a partition among the clients."""

# Decision: A connection may take half of the free places of `max.producers.per.partition`, and a host nine tenths.
#   Beyond that share, a new producer replaces one that has been idle for five minutes, or fails with
#   `TooManyProducers`.
# Reason: Forgetting an active producer would let one client cause duplicates for another. A share of the free places
#   leaves room for the next client, and needs no further setting.
# Cost: A client that opens a connection for each producer delays the new producers of its whole host. Kafka's protocol
#   has no error for this case that all producers retry, so Kafka clients receive `NOT_ENOUGH_REPLICAS` with our
#   message.

from __future__ import annotations

from collections import Counter

# A connection or a host may add a producer while it has fewer than this many for each free place. One connection can
# therefore take half of the places that the others have left, and one host nine tenths.
PER_CONNECTION = 1
PER_HOST = 9

# The client that sent a batch: its IP address, and the number of its connection in this process.
Origin = tuple[str, int]


class ProducerQuota:
    """Counts the producers that each connection and each host has added to a partition.

    The counts exist only in memory. A producer that was loaded from the log or from a leader belongs to no client.

    Attributes:
        origins: The client that has added each producer, by producer id.
    """

    def __init__(self) -> None:
        self.origins: dict[int, Origin] = {}
        self._counts: Counter[Origin | str] = Counter()  # For each connection and for each host.

    def allows(self, origin: Origin, free_places: int) -> bool:
        """Returns whether a client may add another producer."""
        host, _ = origin
        return self._counts[origin] < PER_CONNECTION * free_places and self._counts[host] < PER_HOST * free_places

    def add(self, producer_id: int, origin: Origin) -> None:
        """Counts a new producer for a client."""
        self.remove(producer_id)  # The leader may have rejected an earlier attempt after it had counted the producer.
        host, _ = self.origins[producer_id] = origin
        self._counts.update((origin, host))

    def remove(self, producer_id: int) -> None:
        """Returns the place of a producer to the client that has added it, if there is one."""
        if (origin := self.origins.pop(producer_id, None)) is not None:
            host, _ = origin
            for key in (origin, host):
                self._counts[key] -= 1
                if not self._counts[key]:
                    del self._counts[key]
