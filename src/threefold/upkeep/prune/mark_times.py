"""Dates prune's marks and delete intents, and judges their age, so that a wrong clock lets none pass early."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from threefold.kernel.clock import Clock
from threefold.storage.vault.delete_intents import Mark

# A run deletes only while its intent is younger than the first value. Another run removes the intent only when it is
# older than the second, so a process that checks during a delete always finds the intent. The second value is larger
# because clocks differ and a delete may still be in progress.
_INTENT_VALID_FOR: Final = timedelta(hours=12)
_INTENT_EXPIRED_AFTER: Final = 2 * _INTENT_VALID_FOR


@dataclass(frozen=True, slots=True)
class MarkTimes:
    """The clocks of one prune run. ``boot`` identifies the monotonic one, and is empty if that is unknown."""

    clock: Clock
    boot: str

    def new_id(self) -> str:
        """Return a unique id for a mark, which begins with the present time."""
        return f"{self.clock.now():%Y%m%dT%H%M%SZ}-{self.clock.new_id()[:8]}"

    def dated(self, mark_id: str, keys: frozenset[str], kept: tuple[str, ...], run: str = "") -> Mark:
        """Return a mark of this moment, or with ``run`` a delete intent."""
        return Mark(mark_id, self.clock.now(), keys, kept, run, self.boot, self.clock.monotonic())

    def age(self, mark: Mark) -> timedelta:
        """Return the time since it was written. Until its writer's next boot, no change of the date affects that."""
        if self.boot and mark.boot == self.boot:
            return timedelta(seconds=self.clock.monotonic() - mark.uptime_s)
        return self.clock.now() - mark.at

    def is_postdated(self, mark: Mark) -> bool:
        """Decide whether the mark is dated in the future, so that its objects need a new one."""
        return self.age(mark) < -_INTENT_EXPIRED_AFTER

    def is_valid(self, intent: Mark) -> bool:
        """Decide whether this run may still delete by its own intent. Only the date shows a suspended machine."""
        return max(self.age(intent), self.clock.now() - intent.at) < _INTENT_VALID_FOR

    def is_expired(self, intent: Mark) -> bool:
        """Decide whether the intent is so old that no run deletes by it."""
        return self.age(intent) >= _INTENT_EXPIRED_AFTER
