"""The I/O shell around the sans-IO core: performs the core's effects, and feeds it inputs.

Start with runtime.py, which leaves the links to peer_links.py and the commits to node_disk.py. inbound.py and
outbound.py establish connections, and data_dir.py manages a node's files. connection_limit.py and
client_memory.py share the process's file descriptors and memory among the clients of all frontends.
"""
