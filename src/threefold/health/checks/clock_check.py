"""Checks whether this machine's clock has jumped, or differs from those of the stores."""

from __future__ import annotations

from math import inf
from typing import Final

from threefold.kernel.clock import Clock, suspended_s
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.words import duration
from threefold.settings.sections.sections import Settings
from threefold.upkeep.prune.store_clocks import MAX_DIFFERENCE_S, SYNCHRONIZE, ClockComparison, compare_clocks

KIND: Final = "clock"
_COMPARE_EVERY_S: Final = 86400.0
_COMPARE_AGAIN_S: Final = 60.0  # while a store differs
_JUMP_SHOWN_S: Final = 86400.0
_REFUSAL: Final = "a store refuses requests from a difference of 15 minutes on"
_MISDATED: Final = "a recovery after an attack can miss its moment by that much"


class ClockCheck:
    """Watches the clock without a request, and asks the stores for their time daily and after a jump."""

    def __init__(self, settings: Settings, clock: Clock) -> None:
        self._settings = settings
        self._clock = clock
        self._comparison = ClockComparison({}, frozenset())
        self._compare_at = -inf
        self._jumped_at = -inf
        self._seen_boot = self._trusted_boot = self._boot_time()

    async def check(self) -> list[Finding]:
        """Return the findings about the clock. A jump is none if the stores confirm the new time."""
        now = self._clock.monotonic()
        boot = self._boot_time()
        if abs(boot - self._seen_boot) > MAX_DIFFERENCE_S:
            self._jumped_at = self._compare_at = now
        self._seen_boot = boot
        if now >= self._compare_at:
            was_wrong = self._comparison.is_wrong
            self._comparison = await compare_clocks(self._settings, self._clock)
            self._compare_at = now + (_COMPARE_AGAIN_S if self._comparison.differing else _COMPARE_EVERY_S)
            if was_wrong:  # the earlier time is no measure for this one
                self._trusted_boot = boot
        if self._comparison.is_confirmed or now - self._jumped_at > _JUMP_SHOWN_S:
            self._trusted_boot = boot
        return _findings(self._comparison, boot - self._trusted_boot)

    def _boot_time(self) -> float:
        """Return the time of the boot by the present date. It changes only when the clock is set."""
        return self._clock.now().timestamp() - self._clock.monotonic() - suspended_s()


def _findings(comparison: ClockComparison, jumped_s: float) -> list[Finding]:
    """Blame this machine's clock, or else those of single stores."""
    if comparison.is_wrong:
        consequence = _MISDATED if comparison.differing.keys() <= comparison.servers else _REFUSAL
        return [Finding(KIND, Severity.WARNING, comparison.text, SYNCHRONIZE, consequence, subject=KIND)]
    if abs(jumped_s) > MAX_DIFFERENCE_S:
        cause = f"this machine's clock has jumped {duration(abs(jumped_s))} {'ahead' if jumped_s > 0 else 'back'}"
        remedy = f"if the date is right, this ends after a day; otherwise {SYNCHRONIZE}"
        return [
            Finding(KIND, Severity.WARNING, cause, remedy, "a recovery to a time can miss its moment", subject=KIND)
        ]
    return [
        Finding(
            f"{KIND}/{name}",
            Severity.WARNING,
            f"the clock of {name} differs from this machine's by {duration(abs(seconds))}",
            f"on the machine of {name}, {SYNCHRONIZE}",
            _MISDATED if name in comparison.servers else _REFUSAL,
            subject=KIND,
        )
        for name, seconds in comparison.differing.items()
    ]
