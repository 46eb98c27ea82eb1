"""The formats of session tokens and watch tokens, which any node passes on, whether or not it holds a shard."""
