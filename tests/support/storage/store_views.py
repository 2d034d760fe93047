"""The view of a store as of a time, from a record of its changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from threefold.storage.stores import object_version
from threefold.storage.stores.object_version import ObjectVersion

Change = tuple[float, str, bytes | None]  # the time in seconds, the key, and the body or None for a deletion
_START = datetime(2026, 1, 1, tzinfo=UTC)


class RecordedStore:
    """The versions that a store has kept. Its clock is ``behind`` seconds behind, so its views end that much later."""

    def __init__(self, changes: Iterable[Change], behind: float = 0.0) -> None:
        self.changes = [(at - behind, key, body) for at, key, body in changes]
        self._histories: dict[str, tuple[ObjectVersion, ...]] = defaultdict(tuple)
        for number, (at, key, body) in enumerate(self.changes):
            self._histories[key] += (
                ObjectVersion(key, str(number), _time(at), len(body or b""), is_marker=body is None),
            )

    def as_of(self, moment: float, margin: float) -> dict[str, bytes]:
        """Returns the objects that the store shows as of ``moment`` by its own clock."""
        at, ignored = _time(moment), timedelta(seconds=margin)
        shown = (object_version.version_as_of(history, at, ignored) for history in self._histories.values())
        return {each.key: self.changes[int(each.id)][2] for each in shown if each is not None}


def _time(seconds: float) -> datetime:
    return _START + timedelta(seconds=seconds)
