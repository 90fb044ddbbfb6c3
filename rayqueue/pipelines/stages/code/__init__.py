"""The code of a deployment: which of the user's modules it needs, how a worker imports them, and its digest."""
