"""A thread-safe client for several backends. A request succeeds as long as one backend works."""

from contextlib import ExitStack
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import urlopen

import peernode


class Service(ExitStack):
    """A context manager. The health checks run in the background until the `with` block exits."""

    def __init__(self, urls: list[str]) -> None:
        super().__init__()
        self.backends = peernode.LeastInFlight(urls)
        self.breakers = {url: peernode.CircuitBreaker(failures=3, timeout_s=10) for url in urls}
        self.checks = {
            url: self.enter_context(peernode.HealthCheck(url, every_s=1, degraded_s=2))  # slow is not down
            for url in urls
        }

    def get(self, path: str) -> tuple[int, bytes]:
        """Return the status and body of the first backend that responds. Raises peernode.NoNode if none does."""
        failed = set[str]()
        while True:
            with self.backends.use(skip=failed | self.resting()) as url:
                try:
                    with self.breakers[url]:
                        return fetch(url + path)
                except OSError, HTTPException, peernode.CircuitOpen:
                    failed.add(url)  # Try another backend. This is safe only for idempotent requests.

    def resting(self) -> set[str]:
        """Return the backends that are down or whose circuit is open."""
        down = {url for url, check in self.checks.items() if check.state == "down"}
        return down | {url for url, breaker in self.breakers.items() if breaker.state == "open"}


def fetch(url: str) -> tuple[int, bytes]:
    try:
        with urlopen(url, timeout=10) as answer:
            return answer.status, answer.read()
    except HTTPError as refused:
        if refused.code >= 500:
            raise  # A server error: another backend may succeed.
        return refused.code, refused.read()  # A client error: every backend would return it.
