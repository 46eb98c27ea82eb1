"""This node's tags: those configured at startup, with runtime changes applied on top.

A runtime change survives restarts. It is discarded only when the node is started with a new value for the same tag,
because that value is the more recent decision. A change is published only after it is durable.
"""

from collections.abc import Iterable, Mapping
from itertools import islice

import msgspec

from ..core.component import Component, InputHandler
from ..core.rows import MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..inputs import Input
from ..limits import TAG_CHARS_MAX, TAGS_MAX
from ..outcomes import Done
from ..types import CommitNumber
from .membership import Membership

TAGS_MARK = "tags"


class ChangeTags(Input, frozen=True):
    """A request to remove the tags in `remove` from this node, and then set the (key, value) pairs in `tags`.

    The response is `Done` or `RequestError`.
    """

    ref: object
    tags: tuple[tuple[str, str], ...] = ()
    remove: tuple[str, ...] = ()


class TagOverride(msgspec.Struct, frozen=True, array_like=True):
    """A runtime change to one tag.

    `value` is the new value, or None if the tag was removed. `configured` is the tag's last startup value at the
    time of the change.
    """

    value: str | None
    configured: str | None


Overrides = dict[str, TagOverride]
_decoder = msgspec.msgpack.Decoder(Overrides)


class TagManager(Component):
    """Stores and publishes this node's tags.

    `configured` holds the tags given at startup, and `stored` the encoded runtime changes from before the restart.
    """

    def __init__(
        self, configured: Iterable[tuple[str, str]], stored: bytes | None, membership: Membership
    ) -> None:
        self._configured, self._membership = dict(configured), membership
        stored_overrides = _decoder.decode(stored) if stored is not None else {}
        self._overrides = {
            key: override
            for key, override in stored_overrides.items()
            if self._configured.get(key) in (None, override.configured)
        }
        self._has_dropped = len(self._overrides) < len(stored_overrides)
        self._staged: dict[CommitNumber, Overrides] = {}
        membership.update_record(tags=self.current)

    @property
    def current(self) -> list[tuple[str, str]]:
        """The node's effective tags, sorted.

        If there are more than `TAGS_MAX`, those configured at startup have priority.
        """
        return sorted(islice(apply_overrides(self._configured, self._overrides).items(), TAGS_MAX))

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {ChangeTags: self.change}

    def change(self, turn: Turn, request: ChangeTags) -> None:
        before = self._latest_overrides()
        after = dict(before)
        for key, value in (*((key, None) for key in request.remove), *request.tags):
            earlier = after.pop(key, None)
            configured = self._configured.get(key, earlier.configured if earlier is not None else None)
            if value is not None or configured is not None:
                after[key] = TagOverride(value, configured)
        removed = [
            key for key, override in after.items() if override.value is None and key not in self._configured
        ]
        # Bound these removals: they matter only if a later start sets the tag again.
        for key in removed[:-TAGS_MAX]:
            del after[key]
        reason = check_tags(apply_overrides(self._configured, after)) if request.tags else ""
        if not reason and after != before:
            self._staged[turn.commit_number] = after
        turn.reply_after_commit(request.ref, RequestError("invalid", reason) if reason else Done())

    def end_turn(self, turn: Turn) -> None:
        if self._has_dropped or turn.commit_number in self._staged:
            self._has_dropped = False
            turn.stage(MetaRow(TAGS_MARK, msgspec.msgpack.encode(self._latest_overrides())))

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        due = [staged for staged in self._staged if staged <= commit_number]
        if due:
            published = self.current
            for staged in due:
                self._overrides = self._staged.pop(staged)
            if self.current != published:
                self._membership.publish_record(turn, tags=self.current)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._staged.clear()

    def _latest_overrides(self) -> Overrides:
        """Return the tag overrides, including changes that are not durable yet."""
        return next(reversed(self._staged.values()), self._overrides)


def apply_overrides(configured: Mapping[str, str], overrides: Overrides) -> dict[str, str]:
    """Return the tags that result from applying runtime overrides to the configured tags."""
    changed = {key: override.value for key, override in overrides.items()}
    return {key: value for key, value in {**configured, **changed}.items() if value is not None}


def check_tags(tags: Mapping[str, str]) -> str:
    """Return why these node tags are invalid, or an empty string if they are valid."""
    if len(tags) > TAGS_MAX or any(len(part) > TAG_CHARS_MAX for tag in tags.items() for part in tag):
        return (
            f"a node can have at most {TAGS_MAX} tags, with at most {TAG_CHARS_MAX} characters in each "
            "key and value"
        )
    for key, value in tags.items():
        if not key or "=" in key or not f"{key}{value}".isprintable():  # tags are displayed on all members
            return f"tag {f'{key}={value}'!r}: write KEY=VALUE, without control characters"
    return ""
