"""The dependencies that the parts of a site's agent share, and a log that leaves out repeated messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitor import Monitor
from threefold.features.failover.policy import FailoverPolicy
from threefold.features.failover.switching.journal import SwitchJournal
from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.features.failover.switching.steps import Active
from threefold.features.failover.switching.switch import SwitchDeps
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.report import Report
from threefold.storage.stores.store import ObjectStore


@dataclass(frozen=True, slots=True)
class AgentSite:
    """The agent's site, and the DSN by which other sites reach its PostgreSQL (without the password)."""

    site: str
    dsn: str
    host: str
    machine: str


@dataclass(frozen=True, slots=True)
class AgentDeps:
    """The dependencies of an agent."""

    place: AgentSite
    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    journal: SwitchJournal
    standby_manager: StandbyManager
    watch: Monitor
    timeouts: FailoverTimeouts
    policy: FailoverPolicy
    hands: SwitchDeps  # the dependencies of a switch to this site
    others: tuple[str, ...]  # the names of the other sites
    follow: Callable[[Active], str | None]  # the DSN by which this site's standby streams from the active site
    hosts_of: Callable[[Active], str]  # the DSN with all hosts of the active site; empty if it is unknown


class OnceLog:
    """A log for loops that meet the same problem in every round. It writes a message only when the message changes."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._last_logged: dict[str, str] = {}

    def __call__(self, about: str, sentence: str, hint: str = "", *, waits: bool = False) -> None:
        """Log ``sentence`` as a warning, unless it is the last message that was logged on the topic ``about``.

        With ``waits``, the level is info: the agent waits for something expected, such as the first snapshot.
        """
        if self._last_logged.get(about) != sentence:
            self._last_logged[about] = sentence
            self._report(sentence, level="info" if waits else "warning", **({"hint": hint} if hint else {}))

    def forget(self, about: str) -> None:
        """Clear the last message on the topic ``about``, so that the problem is logged again if it returns."""
        self._last_logged.pop(about, None)
