"""Makes text safe and fit to show. `rayqueue.errors` uses this package, so it imports nothing else of rayqueue."""
