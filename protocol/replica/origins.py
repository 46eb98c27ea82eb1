"""How much a replica has of what each origin wrote.

Coverage is kept twice: `durable` may be told to others, and its heads are the `vector`; `reached` is what it will be
when everything staged is stored. There may be very many origins: so what is done often looks only at those that no
fold stands for, and at those that are `ahead`.
"""

from __future__ import annotations

from ..limits import LINEAGES_TOLD_MAX
from ..types import NodeId
from .coverage import NOTHING
from .folds import Folds, Vector
from .store import Origin, Store


class Origins:
    """The part of the replica that knows no keys."""

    def __init__(self, store: Store) -> None:
        self.durable = store.coverage()
        self.reached = dict(self.durable)
        self.vector = {origin: coverage.head for origin, coverage in self.durable.items()}
        self.tops = {origin: store.top(origin) for origin in self.durable}
        """The highest entry of each origin that came from others, covered or not."""
        self.ahead = {origin: None for origin, top in self.tops.items() if top > self.vector[origin]}
        """The origins of which more may be staged or held than the vector tells."""
        self.folds = Folds(self.vector)

    def reached_head(self, origin: Origin) -> int:
        return self.reached.get(origin, NOTHING).head

    def reached_heads(self) -> dict[Origin, int]:
        """All that is covered when everything staged is stored, as it is told."""
        return dict(self.folds.heads) | {it: self.reached[it].head for it in self.ahead if it in self.reached}

    def top_of(self, origin: Origin) -> int:
        """The highest entry of an origin that is here, covered or not, or staged."""
        return max(self.reached.get(origin, NOTHING).top, self.tops.get(origin, 0))

    def tops_of(self, node: NodeId) -> list[tuple[int, int]]:
        """(lineage, seq): the same for the latest lineages of a node."""
        origins = sorted(origin for origin in self.reached if origin[0] == node)[-LINEAGES_TOLD_MAX:]
        return [(origin[1], self.top_of(origin)) for origin in origins]

    def beyond(self, heads: Vector) -> dict[Origin, int]:
        """The origins of which there may be more here than these heads name, with how much that is."""
        named = self.folds.against(heads, self.ahead)
        return {origin: head for origin, head in named.items() if self.top_of(origin) > head}
