"""The users of the installation, and a record of all that they were told."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from itertools import count
from random import Random

from peernode.client import PeernodeError

from ...waiting import wait_until
from .installation import Installation, Member, repeating
from .machines import Machine
from .till import SALE

PATIENCE_S = 180
"""How long anything may take to recover. A leaf can need 40 s to redial, and a minute to report."""
PAUSE_S = 0.5
"""The pause between two requests of one user."""
CSRF_TOKEN = "c" * 32


class Clients:
    """Buyers at the web shop, an editor of the site, cashiers, and an office that sets prices and keys."""

    def __init__(self, installation: Installation) -> None:
        self._installation, self._random, self._numbers = installation, Random(0), count(1)
        self.orders = 0
        """The number of confirmed orders, whose ids count from 0."""
        self.has_open_order = False
        self.carts: dict[str, int] = {}
        """The day on which each key of a cart was confirmed."""
        self.groups: set[str] = set()
        self.keys: dict[str, str] = {}
        self.files: dict[str, bytes] = {}
        """The content of each file that the office has put on a server, by its path below /srv."""
        self._users = (self._order, self._fill_cart, self._add_group, self._sell)
        self._turns = [threading.RLock() for _ in self._users]

    @contextmanager
    def working(self) -> Iterator[None]:
        """Keep the buyers, the editor and the cashiers busy during the block. Their requests may fail."""

        def take_turn(user: Callable[[], object], turn: threading.RLock) -> None:
            with turn:
                user()

        turns = (partial(take_turn, *pair) for pair in zip(self._users, self._turns, strict=True))
        with repeating(*turns, interval_s=PAUSE_S):
            yield

    @contextmanager
    def resting(self) -> Iterator[None]:
        """Interrupt `working` during the block. An order whose outcome is unknown is first repeated."""
        for turn in self._turns:
            turn.acquire()
        try:
            wait_until(lambda: not self.has_open_order or self._order(), PATIENCE_S, "a repeated order")
            yield
        finally:
            for turn in self._turns:
                turn.release()

    def do_business(self) -> None:
        """Use every part of the installation that is switched on, and insist on success."""
        for member in switched_on(self._installation.members):
            wait_until(partial(self._order, member), PATIENCE_S, f"an order at {member}")
        wait_until(self._add_group, PATIENCE_S, "the site to add a group")
        wait_until(partial(self._change_keys, next(self._numbers)), PATIENCE_S, "a change of keys")
        for shop in self._installation.shops:
            shop.till.work(SALE)
        self.change_prices()

    def change_prices(self) -> None:
        for machine in self._installation.machines:
            machine.hardware.price_changes += 1
        server = self._random.choice(switched_on(self._installation.servers))
        self.put_file(server, "shared/prices.csv", b"tea,%d\n" % next(self._numbers))
        shop = self._random.choice(self._installation.shops)
        self.put_file(server, f"private/{shop}/till.conf", b"printer=%d\n" % next(self._numbers))

    def put_file(self, server: Member, path: str, content: bytes) -> None:
        (server.srv / path).parent.mkdir(exist_ok=True)
        (server.srv / path).write_bytes(content)
        self.files[path] = content

    def _change_keys(self, number: int) -> bool:
        """Change the banner, add a key, and delete the oldest one."""
        added = dict.fromkeys(("config/banner", f"config/{number}"), f"offer {number}")
        deleted = [key for key in self.keys if key not in added][:-5]
        member = self._random.choice(switched_on(self._installation.members))
        with suppress(PeernodeError), member.connect() as node:
            node.put_many(added)
            for key in deleted:
                node.delete(key)
            self.keys = {key: value for key, value in (self.keys | added).items() if key not in deleted}
            return True
        return False

    def _order(self, member: Member | None = None) -> bool:
        self.has_open_order = True
        if not self._put(f"/orders/{self.orders}?item=tea", member):
            return False
        self.orders += 1
        self.has_open_order = False
        return True

    def _fill_cart(self) -> None:
        path = f"carts/user/{next(self._numbers)}"
        if self._put(f"/{path}"):
            self.carts[path] = self._installation.days_passed

    def _put(self, path: str, member: Member | None = None) -> bool:
        member = member or self._random.choice(self._installation.members)
        status, _, body = request(member.webshop_port, "PUT", path)
        assert status in (0, 200, 503), f"the web shop on {member} has answered {path} with {status} {body}"
        return status == 200

    def _add_group(self) -> bool:
        name = f"group{next(self._numbers)}"
        headers = {
            "Cookie": f"sessionid={self._installation.site_session}; csrftoken={CSRF_TOKEN}",
            "X-CSRFToken": CSRF_TOKEN,
            "Content-Type": "application/x-www-form-urlencoded",
        }
        for member in [*self._installation.members]:
            _, location, _ = request(
                member.site_port, "POST", "/admin/auth/group/add/", f"name={name}", headers
            )
            if location == "/admin/auth/group/":
                self.groups.add(name)
                return True
        return False

    def _sell(self) -> None:
        for shop in self._installation.shops:
            shop.till.work()


def switched_on[MachineT: Machine](machines: Iterable[MachineT]) -> list[MachineT]:
    return [machine for machine in machines if machine.is_on]


def request(
    port: int, method: str, path: str, body: str | None = None, headers: dict[str, str] | None = None
) -> tuple[int, str | None, bytes]:
    """Return the status, the location and the body of a response. The status is 0 if there is none."""
    with (
        suppress(OSError, HTTPException),
        closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection,
    ):
        connection.request(method, path, body, headers or {})
        with connection.getresponse() as response:
            return response.status, response.getheader("Location"), response.read()
    return 0, None, b""
