"""The continuous backup, on top of the simulations of partitions and of transactions."""
