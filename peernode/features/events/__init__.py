"""The RPC methods that publish events, subscribe to them, and reply to requests."""
