"""What both the clients and the servers need. Nothing here imports a client or a server.

config/     the settings of clients, topics and brokers
format/     what is stored: batches, segments, schemas and the objects in a bucket
health/     which facts about a cluster are problems, and how they are shown
metadata/   the cluster's metadata, and the records that change it
network/    framing, connections, TLS and addresses
protocol/   what is sent: the native RPCs and Kafka's messages
ray/        connecting to Ray, finding actors, and all uses of Ray's private API
schemas/    the parsers and the compatibility rules of the schema registry
security/   users, SASL and ACLs
text/       making the text of errors, logs and tables safe to show
util/       small helpers without a subject of their own
"""
