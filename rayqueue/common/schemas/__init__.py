"""The schemas of the schema registry: their parsers and their rules of compatibility.

Clients and servers share this package. It imports the libraries for Protobuf and JSON Schema only when a function
needs them.
"""
