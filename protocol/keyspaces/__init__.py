"""Keyspace metadata: definitions, name resolution, the voters of each epoch, and primary leases.

Start with definitions.py. index.py resolves names, and epochs.py records how a keyspace's voters change over time.
"""
