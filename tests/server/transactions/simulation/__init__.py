"""The simulation of transactions. `docs/development/testing.md` describes it."""
