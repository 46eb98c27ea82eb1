"""The error codes in Redis replies."""

from ..redis.resp import RespClient


def codes(client: RespClient, *requests: str) -> list[str]:
    """Pipeline requests, and return the code of each error reply, or `ok` for any other reply."""
    replies = client.ask(*map(str.split, requests))
    return [it[1:].split()[0].decode() if it.startswith(b"-") else "ok" for it in replies]
