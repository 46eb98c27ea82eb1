"""The convention by which keys describe the instances of services.

Each registration owns one key in the default keyspace, `services/NAME/ID`, which is ephemeral or has a TTL. `NAME` is
a DNS label in lower case. `ID` is unique to the registration, so that a process that is stopping cannot withdraw its
successor. The value is a JSON object, of which only `port` is required:

    {"port": 8000, "address": "10.0.0.4", "weight": 1, "state": "failing", "reason": "HTTP status 503"}

The instance belongs to the member that last wrote or renewed the key, and has its address unless it names another.
Readers ignore unknown fields, and skip every other key under the prefix. Clients import this module, so it must
depend only on the standard library.
"""

import json
import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple, get_args

from .responses import InstanceState, ServiceInstance

SERVICES_PREFIX = b"services/"
UINT16_MAX = 65535
"""The highest port and the highest weight: both have 16 bits in an SRV record."""
HOST_CHARS_MAX = 253
"""The length of the longest DNS name (RFC 1035)."""
REASON_CHARS_MAX = 200
"""The length of the longest reason: enough for a line of a check's output."""
VALUE_BYTES_MAX = 2048
"""The size of the largest value that readers parse. The longest address and reason fit."""

_LABEL = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_STATES = get_args(InstanceState)


class Registration(NamedTuple):
    """The value of an instance's key. An `address` of None stands for the address of the member."""

    port: int
    address: str | None = None
    weight: int = 1
    state: InstanceState = "passing"
    reason: str = ""

    def encode(self) -> bytes:
        return json.dumps(self._asdict(), ensure_ascii=False, separators=(",", ":")).encode()

    def validated(self) -> Registration:
        """Return this registration, or raise `ValueError` if readers would skip it."""
        for name, number in ("port", self.port), ("weight", self.weight):
            if type(number) is not int or not 1 <= number <= UINT16_MAX:
                raise ValueError(f"the {name} must be a number from 1 to {UINT16_MAX}, not {number!r}")
        if self.address is not None and not (isinstance(self.address, str) and is_host(self.address)):
            raise ValueError(
                f"{self.address!r} is not an address that others can connect to; "
                "write an IP address or a host name, without a port"
            )
        is_line = isinstance(self.reason, str) and self.reason.isprintable()
        if self.state not in _STATES or not is_line or len(self.reason) > REASON_CHARS_MAX:
            raise ValueError(f"the state must be one of {', '.join(_STATES)}, and the reason one short line")
        return self


def is_dns_label(text: str) -> bool:
    """Return whether `text` may be one part of a host name (RFC 1123), in any letter case."""
    return _LABEL.fullmatch(text) is not None


def is_host(text: str) -> bool:
    """Return whether `text` is a host name, or an IP address that another machine can connect to."""
    try:
        return not ip_address(text).is_unspecified and "%" not in text
    except ValueError:
        labels = text.removesuffix(".").split(".")
        return len(text) <= HOST_CHARS_MAX and all(map(is_dns_label, labels)) and not labels[-1].isdigit()


def service_prefix(name: str | None) -> bytes:
    """Return the prefix of the keys of one service, or of all. Raise `ValueError` if `name` is not a DNS label."""
    if name is None:
        return SERVICES_PREFIX
    if not is_dns_label(name):
        raise ValueError(
            f"{name[:HOST_CHARS_MAX]!r} cannot name a service, because it is not a DNS label; "
            "use 1 to 63 letters, digits and hyphens, with no hyphen at either end"
        )
    return SERVICES_PREFIX + name.lower().encode() + b"/"


def parse_instance(key: bytes, value: bytes) -> tuple[str, Registration] | None:
    """Return the service and the registration that a key describes, or None if it describes none."""
    if not key.startswith(SERVICES_PREFIX):
        return None
    name, _, instance_id = key.removeprefix(SERVICES_PREFIX).decode(errors="replace").partition("/")
    if not instance_id or not is_dns_label(name) or name != name.lower() or len(value) > VALUE_BYTES_MAX:
        return None
    try:
        fields = json.loads(value)
        return name, Registration(
            **{field: fields[field] for field in Registration._fields if field in fields}
        ).validated()
    except ValueError, TypeError, RecursionError:
        return None


def offered(instances: Iterable[ServiceInstance]) -> list[ServiceInstance]:
    """Return the instances that should receive requests: those that pass, and each address and port only once."""
    passing = (instance for instance in instances if instance["state"] == "passing")
    return list(
        {
            (instance["service"], instance["address"], instance["port"]): instance for instance in passing
        }.values()
    )
