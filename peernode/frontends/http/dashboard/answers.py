"""The types of the dashboard's answers, for the OpenAPI document. The handlers' docstrings explain the fields."""

from typing import NotRequired, TypedDict

from ....api.data.collections import ListedMember
from ....api.rpc_types import LagFields
from ....responses import KeyspacePlacement, Member, RosterMember, Status, SyncStatus
from ....text.leaves import Leaf
from .key_counts import KeyCount
from .site_copies import SiteCopies


class SeenMember(Member):
    seen_at: str | None


class SeenRosterMember(RosterMember):
    seen_at: str | None


class NamedPlacement(KeyspacePlacement):
    keyspace: str
    summary: str


class Overview(TypedDict):
    status: Status
    members: list[SeenMember]
    roster: list[SeenRosterMember]
    sync: SyncStatus
    now_ms: int
    placements: list[NamedPlacement]
    troubles: list[str]
    keyspaces: list[str]
    counts: dict[str, int]


class ReportRow(TypedDict):
    id: str
    name: str
    links: list[str]
    problems: list[str]
    age_ms: int | None
    bridge_problems: list[dict[str, str]]
    omits_bridge_problems: bool


class OthersOverview(TypedDict):
    troubles: list[str]
    reports: list[ReportRow]
    key_counts: list[KeyCount]


class LeafRow(Leaf):
    state: str
    remarks: list[str]


class LeavesOverview(TypedDict):
    total: int
    counts: dict[str, int]
    attention: int
    connected: dict[str, int]
    copies: list[SiteCopies]
    matching: int
    matching_attention: int
    items: list[LeafRow]


class Prefix(TypedDict):
    prefix: bytes


class PrefixPage(TypedDict):
    items: list[Prefix]
    next: bytes | None


class KeyDetails(LagFields):
    keyspace: str
    policy: str
    type: str
    value: bytes | None
    version: str | None
    modified_ms: NotRequired[int]
    origin: NotRequired[str | None]
    expires_in_ms: int | None
    members: NotRequired[list[ListedMember]]
    next: NotRequired[bytes | None]
    context: NotRequired[str]
