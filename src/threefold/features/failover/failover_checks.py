"""Builds the checks of fail-over for commands that run no standby: whether a switch is overdue, or would work."""

from __future__ import annotations

import socket

from threefold.features.failover.detection.store_monitor import read_reports
from threefold.features.failover.failover_readiness import FailoverReadiness
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import Report
from threefold.postgres.sql import read_only_session
from threefold.protect.components import Components, conninfo_of, journal_of
from threefold.protect.sites.agent_beacon import wait_for_agent
from threefold.protect.sites.monitor_report import CALM_INTERVAL_S, REPORT_INTERVAL_S
from threefold.protect.sites.stale_switch import StaleSwitchMonitor
from threefold.protect.sites.switch_steps import Switch

_SERVING_CHECK_TIMEOUT_S = 2.0


_COPY_IN_PREPARATION = "it is being prepared"


def overdue_of(parts: Components, report: Report) -> StaleSwitchMonitor:
    """Abandons a switch whose agent has stopped carrying it out, once the source site takes writes again."""
    settings = parts.settings
    known = {site.name: site.dsn for site in settings.sites()}

    async def serves(switch: Switch) -> bool:
        dsn = known.get(switch.source)
        if dsn is None:
            return False
        try:
            async with read_only_session(conninfo_of(settings, dsn), timeout_s=_SERVING_CHECK_TIMEOUT_S) as link:
                (row,) = await link.rows("SELECT NOT pg_is_in_recovery() AS production")
        except ThreefoldError:
            return False
        return bool(row["production"])

    return StaleSwitchMonitor(
        journal_of(parts, by=f"protection service at {socket.gethostname()}"),
        parts.stores,
        parts.keyring,
        parts.clock,
        report,
        timeout_s=settings.failover.overdue.total_seconds(),
        serves=serves,
    )


async def failover_readiness(parts: Components) -> FailoverReadiness:
    """The fail-over settings, and which agents and sentinels are alive: their beacons change between two reads."""
    settings, limits = parts.settings, parts.settings.failover
    primary, recovery = settings.sites()
    first = await read_reports(parts.stores, parts.keyring)
    agent = await wait_for_agent(parts.stores, recovery.name, parts.keyring, parts.clock)
    await parts.clock.sleep(0.5 + (CALM_INTERVAL_S if any(each.calm for each in first.values()) else REPORT_INTERVAL_S))
    second = await read_reports(parts.stores, parts.keyring)
    living = [name for name, report in second.items() if name in first and report.beat != first[name].beat]
    return FailoverReadiness(
        policy=limits.policy,
        standby=settings.recovery.standby,
        recovery=recovery.name,
        primary_host=primary.listen.rpartition(":")[0],
        recovery_host=recovery.listen.rpartition(":")[0],
        data_dir_set=recovery.data_dir is not None,
        process_gone_s=limits.process_gone.total_seconds(),
        site_gone_s=limits.site_gone.total_seconds(),
        agent_lives=agent is not None,
        copy=""
        if agent is None or agent.copy_ready or agent.role == "active"
        else agent.copy_why or _COPY_IN_PREPARATION,
        sentinels=tuple(sorted(living)),
        strict=limits.strict,
        without_quorum=limits.without_quorum,
        machine_faults=tuple(agent.position.get("machine", ())) if agent else (),
    )
