"""Two handlers of one event, of which one always fails."""

import asyncio

import peernode


def send_mail(event: peernode.Event) -> None:  # Handlers may also be async.
    print(f"mail to {event.data.decode()}, created on {event.origin}", flush=True)


def send_letter(event: peernode.Event) -> None:
    raise RuntimeError(f"cannot send a letter to {event.data.decode()}")


async def main() -> None:
    async with peernode.connect(lazy=True) as node:  # The handlers wait for the daemon.
        node.on("user.created", send_letter)
        node.on("user.created", send_mail)
        await asyncio.Event().wait()


asyncio.run(main())
