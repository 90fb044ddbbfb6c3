"""The schemas of the schema registry: their parsers and their rules of compatibility.

Clients and servers share this package. It imports the libraries for Protobuf and JSON Schema only when a function
needs them.

The normal form of a schema must not change between releases, because its hash is stored. For Protobuf, it is printed
from the declared descriptor, although the registry stores the repaired one.
"""
