"""Dispatches inputs, peer messages and hooks to the components of a node, or of one shard replica."""

from collections.abc import Callable, Iterable, Sequence
from inspect import getattr_static
from operator import attrgetter
from types import MethodType
from typing import TypeVarTuple

from ..types import Payload
from .component import Component, InputHandler, MessageHandler

Arguments = TypeVarTuple("Arguments")


class ComponentSet:
    """Calls several components as if they were one: it has an attribute for each hook of `Component`.

    Hooks run in `order`, except for `end_turn`, which runs in reverse. They are bound here, so replacing a hook
    later has no effect. `gate` receives each input type with its handler, and returns the handler to use.
    """

    def __init__(
        self, order: Sequence[Component], gate: Callable[[type, InputHandler], InputHandler]
    ) -> None:
        self.input_handlers = {
            kind: gate(kind, handler)
            for component in order
            for kind, handler in component.input_handlers().items()
        }
        self.message_handlers: dict[type[Payload], tuple[MessageHandler, ...]] = {}
        """The handlers of each message type, in the order in which they are called."""
        for component in order:
            for kind, handler in component.message_handlers().items():
                self.message_handlers[kind] = (*self.message_handlers.get(kind, ()), handler)
        self._deadline_getters = _deadline_getters(order)
        self.tick = _broadcast(order, Component.tick)
        self.on_link_up = _broadcast(order, Component.on_link_up)
        self.on_link_down = _broadcast(order, Component.on_link_down)
        self.on_peer_lost = _broadcast(order, Component.on_peer_lost)
        self.on_heartbeat = _broadcast(order, Component.on_heartbeat)
        self.on_durable = _broadcast(order, Component.on_durable)
        self.on_commit_failed = _broadcast(order, Component.on_commit_failed)
        self.end_turn = _broadcast(reversed(order), Component.end_turn)

    def deadline_s(self, latest_s: float) -> float:
        """Return the earliest of the components' deadlines, or `latest_s` if that is earlier."""
        for get_deadline_s in self._deadline_getters:
            if (deadline_s := get_deadline_s()) < latest_s:
                latest_s = deadline_s
        return latest_s


def _broadcast[*Arguments](
    components: Iterable[Component], hook: Callable[[Component, *Arguments], None]
) -> Callable[[*Arguments], None]:
    """Return a function that calls `hook`, a method of `Component`, on each component whose class overrides it."""
    name = hook.__name__
    methods = tuple(
        getattr(component, name) for component in components if getattr(type(component), name) is not hook
    )

    def call_all(*arguments: *Arguments) -> None:
        for method in methods:
            method(*arguments)

    return call_all


def _deadline_getters(components: Iterable[Component]) -> tuple[Callable[[], float], ...]:
    """Return the bound getter of `deadline_s` for each component that overrides it, as a property or an attribute.

    All deadlines are read after every turn, and these calls are faster than reading a property of many classes.
    """
    overrides = [(component, getattr_static(component, "deadline_s")) for component in components]
    return tuple(
        MethodType(getattr(override, "fget", attrgetter("deadline_s")), component)
        for component, override in overrides
        if override is not Component.deadline_s
    )
