"""Request forwarding, which lets any member answer for any key of a sharded keyspace.

`ShardRequestRouter` picks a replica for each request, `RequestServer` decides when a replica may execute it, and
`Channels` carries requests and responses between them. Their bodies are opaque here: the shell executes them.
"""
