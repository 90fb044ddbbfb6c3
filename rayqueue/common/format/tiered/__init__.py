"""What a tiered topic keeps in the object store, and how it is written and read (KIP-405).

The servers and the clients both use this package. All of its functions block, so an event loop must not call them.
"""
