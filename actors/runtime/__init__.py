"""What the actors run on: their base classes, their processes and their supervision. Nothing here imports Ray."""
