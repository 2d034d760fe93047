"""Faults of the sites that leave the protection intact: a standby that cannot take over, and a failing archiver."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf
from typing import Final

from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres.sql import read_only_session
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus, read_agent

_MAX_INTERVAL_S: Final = 20.0
_MAX_BEACON_AGE_S: Final = 5 * SILENCE_S  # by the clocks of two machines
_MAX_ARCHIVE_WAIT_S: Final = 300
_ARCHIVES: Final = Finding("archiver", Severity.OK, "the primary's archiver no longer fails")
_ARCHIVER: Final = """
SELECT current_setting('archive_mode') <> 'off' AND NOT pg_is_in_recovery() AS archives, last_failed_wal,
       coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) AS failed,
       has_function_privilege('pg_ls_archive_statusdir()', 'EXECUTE') AS sees_files
  FROM pg_stat_archiver
"""
# pg_stat_archiver counts neither a command that is not found nor one that hangs.
_WAITING: Final = """
SELECT count(*) AS files, extract(epoch FROM now() - greatest(
         min(modification), (SELECT last_archived_time FROM pg_stat_archiver), pg_postmaster_start_time()))::int AS age_s
  FROM pg_ls_archive_statusdir() WHERE right(name, 6) = '.ready'
"""  # noqa: E501 - a query reads best in whole lines


def of_standbys(agents: Mapping[str, SiteAgentStatus], now: datetime, *, active: str, warm: str) -> Iterator[Finding]:
    """A finding for each site whose agent has ever run. A missing agent is a fault only at the site ``warm``."""
    for site, agent in agents.items():
        fault, age_s = f"standby/{site}", (now - datetime.fromisoformat(agent.at)).total_seconds()
        if site == active or (agent.role == "switching" and age_s < _MAX_BEACON_AGE_S):
            yield Finding(fault, Severity.OK, f"{site} is the active site, or is taking over")
        elif agent.role == "stopped" or age_s >= _MAX_BEACON_AGE_S:
            text = f"no agent maintains a standby at {site}"
            yield Finding(
                fault, Severity.WARNING if site == warm else Severity.OK, text, f"threefold standby --site {site}"
            )
        elif agent.copy_ready or agent.role == "active":
            yield Finding(fault, Severity.OK, f"the standby at {site} replays again")
        else:
            text = f"the standby at {site} cannot take over: {agent.copy_why or 'it is being prepared'}"
            yield Finding(fault, Severity.WARNING, text, str(agent.position.get("hint") or "see the log of its agent"))
        if "machine" in agent.position or site == active:
            yield _of_machine(site, () if site == active else agent.position["machine"])


def _of_machine(site: str, faults: Sequence[str]) -> Finding:
    """The standby's machine lacks what the primary needs, or sorts differently (standby/machine_fit.py)."""
    if not faults:
        return Finding(f"standby-machine/{site}", Severity.OK, f"the machine at {site} can run the database as it is")
    hint = f"give {site} the primary's operating system and packages, then restart its agent and its PostgreSQL"
    return Finding(f"standby-machine/{site}", Severity.WARNING, f"at the standby {site}, {'; '.join(faults)}", hint)


@dataclass(frozen=True, slots=True)
class Archiver:
    """No finding: unknown. ``idle``: no file is known to wait."""

    findings: list[Finding]
    idle: bool = False


async def ask_archiver(dsn: str, timeout_s: float) -> Archiver:
    """Whether the primary's own archive_command or archive_library fails."""
    why, files = "", 0
    try:
        async with read_only_session(dsn, application_name="threefold archiver check", timeout_s=timeout_s) as link:
            (row,) = await link.rows(_ARCHIVER)
            if row["archives"] and row["failed"]:
                why = f"the last attempt failed for {row['last_failed_wal']}"
            elif row["archives"] and row["sees_files"]:
                (waiting,) = await link.rows(_WAITING)
                if (files := waiting["files"]) and waiting["age_s"] > _MAX_ARCHIVE_WAIT_S:
                    why = f"no file was archived for {waiting['age_s']} s"
    except ThreefoldError:
        return Archiver([])
    if not why:
        return Archiver([_ARCHIVES], idle=not files)
    text = f"the primary cannot archive its WAL, so pg_wal grows: {why}"
    hint = "PostgreSQL's log has the error; correct archive_command or its folder"
    return Archiver([Finding("archiver", Severity.WARNING, text, hint)])


class SiteFaults:
    """Measures these faults for the alerts and the metrics.

    ``sites``: the primary's first. ``conninfo``: returns that of a site's PostgreSQL. ``agents``: read their
    beacons, which costs requests.
    """

    def __init__(
        self, sites: Sequence[str], conninfo: Callable[[str], str], warm: str, interval_s: float, *, agents: bool = True
    ) -> None:
        self._reads_agents = agents
        self.findings: list[Finding] = []
        self._sites = sites
        self._warm = warm
        self._interval_s = min(interval_s, _MAX_INTERVAL_S)
        self._conninfo = conninfo
        self._read: dict[str, SiteAgentStatus | None] = {}
        self._read_at = -inf

    async def run(
        self,
        led_site: Callable[[], str | None],
        access: StoreAccess,
        idle_since: Callable[[], float] = lambda: inf,
        archives: Callable[[], bool] = lambda: True,
    ) -> None:
        """Measure the faults of the sites periodically into ``findings``, until cancelled.

        ``led_site`` returns the active site, or None while this process does not lead. An agent wakes an idle leader.
        """
        try:
            while True:
                site, findings = led_site(), []
                with suppress(ThreefoldError):
                    findings = [] if site is None else await self._measure(site, access, idle_since(), archives())
                # One measurement may fall into a restart.
                self.findings = [replace(each, min_delay_s=1.5 * self._interval_s * each.is_fault) for each in findings]
                await access.clock.sleep(self._interval_s)
        finally:
            self.findings = []

    async def _measure(self, site: str, access: StoreAccess, idle_since: float, archives: bool) -> list[Finding]:
        if self._reads_agents and self._read_at < idle_since:
            self._read = {name: await read_agent(access.stores, name, access.keyring) for name in self._sites}
            self._read_at = access.clock.monotonic()
        agents = {name: agent for name, agent in self._read.items() if agent is not None}
        standbys = list(of_standbys(agents, access.clock.now(), active=site or self._sites[0], warm=self._warm))
        return standbys + (
            (await ask_archiver(self._conninfo(site), timeout_s=5)).findings if archives else [_ARCHIVES]
        )
