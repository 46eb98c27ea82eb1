"""Generates blocking and async client methods from a single definition.

A call that takes one round trip is written once, as a method that builds the `RpcRequest`. `with_calls` adds the
code that sends it.

A longer call is written once as *steps*: a generator that yields what a method of the client returns, and is sent its
result. For the blocking client, the two are the same. For the async client, the yielded value is awaited.
"""

from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, get_args, overload

from ..errors import NotFound, PeernodeError
from .requests import RpcRequest

RequestBuilder = Callable[..., Any]
type Steps[T] = Generator[object, Any, T]


class BlockingCaller:
    """The base class of a client whose `ClientCall` methods block and return their result."""


class AsyncCaller:
    """The base class of a client whose `ClientCall` methods are coroutines."""


class ClientCall[**P, T]:
    """Decorator for a method that builds an `RpcRequest`.

    `with_calls` replaces it with a method that sends the request and returns the result.
    """

    def __init__(self, build_request: Callable[Concatenate[Any, P], RpcRequest[T]]) -> None:
        self.build_request: RequestBuilder = build_request

    def annotate(self, _format: int, /) -> dict[str, Any]:
        """Return the annotations of the generated method, which show the result type instead of `RpcRequest[T]`."""
        annotations = self.build_request.__annotations__
        (result,) = get_args(annotations["return"])
        return annotations | {"return": None if result is type(None) else result}

    if TYPE_CHECKING:

        @overload
        def __get__(self, client: BlockingCaller, _: type) -> Callable[P, T]: ...
        @overload
        def __get__(self, client: AsyncCaller, _: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
        @overload
        def __get__(self, client: None, _: type) -> Callable[..., Any]: ...
        def __get__(self, client: object, _: type) -> Any: ...


class ClientSteps[**P, T](ClientCall[P, T]):
    """Decorator for a method that is written as steps. `with_calls` replaces it with a method that runs them."""

    def __init__(self, steps: Callable[Concatenate[Any, P], Steps[T]]) -> None:
        builder: RequestBuilder = steps
        super().__init__(builder)


def run_steps[T](steps: Steps[T]) -> T:
    """Run steps whose client is the blocking one."""
    result: Any = None
    try:
        while True:
            result = steps.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value


async def await_steps[T](steps: Steps[T]) -> T:
    """Run steps whose client is the async one."""
    resume: Callable[[Any], Any] = steps.send
    result = None
    while True:
        try:
            pending = resume(result)
        except StopIteration as stop:
            value: T = stop.value
            return value
        try:
            resume, result = steps.send, await pending
        except PeernodeError as error:
            resume, result = steps.throw, error


def with_calls[ClientType: type](client: ClientType) -> ClientType:
    """Add a method to the class `client` for each `ClientCall` that it inherits.

    The generated methods are ordinary functions, so editors, mocks and `help()` can inspect them.
    """
    make_method = make_async_method if issubclass(client, AsyncCaller) else make_blocking_method
    for base in client.__mro__[1:]:
        for name, call in vars(base).items():
            if isinstance(call, ClientCall):
                method = wraps(call.build_request)(wrapper := make_method(call))
                wrapper.__code__ = wrapper.__code__.replace(co_name=name)  # for tracebacks
                wrapper.__annotate__ = call.annotate
                method.__qualname__ = f"{client.__name__}.{name}"
                setattr(client, name, method)
    return client


def make_blocking_method(call: ClientCall[..., Any]) -> Callable[..., Any]:
    build_request = call.build_request

    def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return run_steps(build_request(self, *args, **kwargs))

    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        request = build_request(self, *args, **kwargs)
        try:
            return self._result_of(request)
        except NotFound:
            if request.if_missing is None:
                raise
            return request.if_missing()

    return run if isinstance(call, ClientSteps) else method


def make_async_method(call: ClientCall[..., Any]) -> Callable[..., Any]:
    build_request = call.build_request

    async def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await await_steps(build_request(self, *args, **kwargs))

    async def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        request = build_request(self, *args, **kwargs)
        try:
            return await self._channel.call(request)
        except NotFound:
            if request.if_missing is None:
                raise
            return request.if_missing()

    return run if isinstance(call, ClientSteps) else method
