"""The server side of the network layer: listeners, logins, quotas and the protection against overload."""
