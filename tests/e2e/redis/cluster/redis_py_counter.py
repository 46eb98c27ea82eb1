"""Increments counters with redis-py until stdin is closed, and prints the number of rounds.

Arguments: the client class, a port on 127.0.0.1, a Lua script and the keys. Prints `ready` after the first round.
"""

import select
import sys

import redis

kind, port, script, *keys = sys.argv[1:]
client = getattr(redis, kind)(
    host="127.0.0.1", port=int(port), socket_timeout=120, socket_connect_timeout=120
)
client.RedisClusterRequestTTL = 1000  # on a slow machine, two members redirect to each other for longer
assert client.publish("channel", "message") == client.spublish("channel", "message") == 0
increment, rounds = client.register_script(script), 0
while not select.select([sys.stdin], [], [], 0)[0]:
    for key in keys:
        client.incr(f"{key}incr")
        increment(keys=[f"{key}lua"])
    if (rounds := rounds + 1) == 1:
        print("ready", flush=True)
print(rounds)
