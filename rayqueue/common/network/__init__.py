"""The part of the network layer that clients and servers share: framing, connections, TLS and addresses."""
