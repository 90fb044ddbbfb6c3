"""Makes the text of errors and logs safe to show. `rayqueue.errors` uses it, so it imports nothing else of rayqueue."""
