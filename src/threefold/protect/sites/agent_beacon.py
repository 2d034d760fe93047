"""The agent's beacon, ``beacons/agent-{site}``: the status of its site, overwritten every second in every store.

It serves liveness only (invariant 2). `threefold status`, the CRM's banner and the other site's agent read it. An agent
is alive while its ``run`` or ``beat`` changes. A calm agent (detection/monitor.py) writes it every three seconds.
Earlier releases reject a beacon with a further field.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.parsing.json_records import reader_of
from threefold.protect.sites.monitor_report import CALM_INTERVAL_S
from threefold.storage.stores.beacons import Beacon, Certainty
from threefold.storage.stores.store import ObjectStore, Unknown

PREFIX: Final = "beacons/agent-"
PERIOD_S: Final = 1.0
_REMEMBERED_BEACONS: Final = 64
SILENCE_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class SiteAgentStatus:
    """The status that an agent publishes. LSNs are text; ``at`` is the agent's wall-clock time, ISO 8601."""

    site: str
    run: str
    beat: int
    at: str
    host: str
    machine: str  # the machine on which `pid` is valid
    pid: int
    state: str  # the state of the system (states.py)
    role: str  # active, standby, preparing, switching, stopped
    active: str = ""
    switch: int = 0
    step: str = ""
    step_at: str = ""
    order_at: str = ""
    target: str = ""
    copy_ready: bool = False
    copy_why: str = ""
    position: Mapping[str, Any] = field(default_factory=dict)  # received, replayed, timeline, streaming, replay_age_s
    verdict: str = ""  # the verdict's kind
    sentence: str = ""
    evidence: Sequence[str] = ()  # the observations that led to the verdict
    verdict_s: float = 0.0
    give_up: bool = False
    advice: str = ""
    action: str = ""
    policy: str = ""
    deficiency: Mapping[str, Any] = field(default_factory=dict)  # lacks, count, total_s, spell_s


def key_of(site: str) -> str:
    """Return the object key of the beacon of the agent at ``site``."""
    return f"{PREFIX}{site}"


def beacon_of(site: str) -> Beacon[SiteAgentStatus]:
    """Return the beacon of the agent at ``site``."""
    marked = DocumentFormat("beacon", marked=True)
    order = attrgetter("at", "beat")
    return Beacon(key_of(site), marked, reader_of(SiteAgentStatus), order=order, certainty=Certainty.ONE_COPY)


async def write_agent(
    stores: Mapping[str, ObjectStore], status: SiteAgentStatus, keyring: Keyring, clock: Clock
) -> dict[str, None | Unknown]:
    """Write the beacon to these stores, and return the answers that arrive in time."""
    return await beacon_of(status.site).write(stores, status, keyring, clock)


async def read_agent(stores: Mapping[str, ObjectStore], site: str, keyring: Keyring) -> SiteAgentStatus | None:
    """Read the last status that the agent at ``site`` has published, whether or not it is still alive.

    If the stores differ, the newest status by the agent's own wall clock is returned. Returns None if no store returns
    one.
    """
    return (await beacon_of(site).read(stores, keyring)).newest


class BeaconWatch:
    """Decides whether another process is alive, by whether its beacon changes. Time is measured by the local clock.

    A single reading proves nothing, because the beacon may be old.
    """

    def __init__(self, clock: Clock, silence: float = SILENCE_S) -> None:
        """Begin the watch now. ``silence`` is how many seconds a live process's beacon may stay unchanged."""
        self._clock = clock
        self._silence = silence
        self._seen: deque[tuple[object, ...]] = deque(maxlen=_REMEMBERED_BEACONS)
        self._changed_at: float | None = None
        self._began = clock.monotonic()

    def observe(self, *mark: object) -> None:
        """Record one reading of the beacon, and note the time if it differs from the earlier readings.

        ``mark`` is the values that change with every beacon, such as an agent's run and beat.
        """
        if mark in self._seen:  # stores that answer in turn can show an older beacon again
            return
        if self._seen:
            self._changed_at = self._clock.monotonic()
        self._seen.append(mark)

    @property
    def watched_long_enough(self) -> bool:
        """Tell whether the watch has lasted long enough to have seen the beacon of a living process change."""
        return self._clock.monotonic() - self._began > self._silence / 2

    @property
    def alive(self) -> bool:
        """Tell whether the watched process counts as alive, because its beacon has changed recently."""
        return self.changed_within(self._silence)

    def changed_within(self, seconds: float) -> bool:
        """Tell whether a change of the beacon was observed in the last ``seconds``."""
        return self._changed_at is not None and self._clock.monotonic() - self._changed_at < seconds


async def wait_for_agent(
    stores: Mapping[str, ObjectStore], site: str, keyring: Keyring, clock: Clock, timeout_s: float = 2.5 * PERIOD_S
) -> SiteAgentStatus | None:
    """Wait for proof that the agent at ``site`` is alive, and return its status, or None without proof.

    The proof is a change of its beacon within ``timeout_s`` seconds of the first reading. An agent that may be calm,
    and so writes less often, gets two seconds more. A read that the stores do not answer in time is repeated: it does
    not show that there is no agent.
    """
    pulse, until, has_seen = BeaconWatch(clock), clock.monotonic() + timeout_s, False
    while True:
        copies = await beacon_of(site).read(stores, keyring)
        status = copies.newest
        if status is not None:
            if not has_seen:  # a change can be seen only from now on
                until, has_seen = clock.monotonic() + timeout_s, True
            pulse.observe(status.run, status.beat)
            if pulse.alive:
                return None if status.role == "stopped" else status
        elif copies.is_known:
            return None
        may_be_calm = status is None or (status.state == "protected" and status.role != "stopped")
        if clock.monotonic() > until + (CALM_INTERVAL_S - PERIOD_S if may_be_calm else 0):
            return None
        await clock.sleep(PERIOD_S / 4)
