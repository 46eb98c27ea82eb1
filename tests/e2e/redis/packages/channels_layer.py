"""Django Channels: consumer groups span two nodes through the publish/subscribe layer of channels_redis."""

import asyncio

from channels_redis.pubsub import RedisPubSubChannelLayer
from redis import Redis
from turns import FIRST, SECOND, await_kill, eventually, url


async def main() -> None:
    first, second = (RedisPubSubChannelLayer(hosts=[url(port)]) for port in (FIRST, SECOND))
    consumer = await second.new_channel()
    await second.group_add("room", consumer)
    with Redis.from_url(url(FIRST)) as node:  # the layer does not wait for the reply to SUBSCRIBE
        await asyncio.to_thread(eventually, lambda: node.pubsub_channels("*__group__room"))
    message = {"type": "chat", "text": "hello"}
    async with asyncio.timeout(20):
        await first.group_send("room", message)
        assert await second.receive(consumer) == message
        await first.send(consumer, message)
        assert await second.receive(consumer) == message
    await asyncio.to_thread(await_kill)  # blocks until the slowest of the other programs is ready
    async with asyncio.timeout(20):
        await second.group_send("room", {"type": "chat", "text": "still here"})
        assert (await second.receive(consumer))["text"] == "still here"


asyncio.run(main())
