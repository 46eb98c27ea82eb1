"""The RPC side of the history of keys. The records and their limits are in protocol/kv/history/."""
