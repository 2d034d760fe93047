"""Checks whether the system is prepared for a fail-over: recovery site, standby, monitors and time limits. Pure.

Protection works without all of this, so the findings are warnings with a remedy, never errors. If the primary listens
on a loopback address, the system is a trial on one machine, and the checks of addresses and monitors are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, Literal

from threefold.features.failover.failover_policy import CLUSTER_GRACE_S, FailoverPolicy
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.protect.primary.cluster_manager import Manager

# A restart of PostgreSQL refuses connections for about this long and should not cause a switch.
_RESTART_S: Final = 1.0
_MIN_SITE_GONE_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class FailoverReadiness:
    """What the checks of a fail-over examine: the settings, and the agents and sentinels that are alive."""

    policy: FailoverPolicy
    standby: Literal["warm", "cold"]
    recovery: str  # the name of the recovery site
    primary_host: str
    recovery_host: str  # where the recovery site's PostgreSQL listens
    data_dir_set: bool
    process_gone_s: float
    site_gone_s: float
    agent_lives: bool  # at the recovery site
    copy: str  # why the standby is not ready; "" if it is
    sentinels: tuple[str, ...]  # the sentinels that are alive
    strict: bool
    without_quorum: str
    machine_faults: tuple[str, ...] = ()  # how the standby's machine does not fit (standby/machine_fit.py)


def check_readiness(facts: FailoverReadiness) -> list[Finding]:
    """Return the findings on whether a fail-over would work: standby, address, monitors, limits, durability."""
    return [
        *_check_standby(facts),
        *(
            Finding(
                f"standby-machine/{facts.recovery}",
                Severity.WARNING,
                f"at {facts.recovery}, {each}",
                subject="standby's machine",
            )
            for each in facts.machine_faults
        ),
        *_check_address(facts),
        *_check_monitors(facts),
        *_check_timeouts(facts),
        *_check_durability(facts),
    ]


def check_cluster_site(manager: Manager, policy: FailoverPolicy, *, data_dir_set: bool) -> Iterator[Finding]:
    """Yield the findings for a primary's site that a cluster manager, such as Patroni, controls.

    ``data_dir_set`` says that [system] has a ``data_dir``, which an agent would stop and rebuild.
    """
    if data_dir_set:
        cause = f"an agent at this site would stop and rebuild a data directory that {manager.tool} manages"
        yield Finding("managed-data-dir", Severity.WARNING, cause, "remove data_dir from [system]", subject="data_dir")
    if policy == "automatic":
        cause = f"the recovery site takes over only after {CLUSTER_GRACE_S:g} s, and only if no node answers"
        yield Finding("automatic-switch", Severity.OK, cause, subject="automatic switch")


def _check_standby(facts: FailoverReadiness) -> Iterator[Finding]:
    """Yield a finding on whether the recovery site has the data directory and the standby that it needs."""
    name, warm = "recovery site", facts.standby == "warm"
    if not facts.data_dir_set:
        cause = f"{facts.recovery} has no data directory for PostgreSQL"
        effect = "a switch needs an operator to name one"
        yield Finding("recovery-data-dir", Severity.WARNING, cause, "data_dir in [recovery]", effect, subject=name)
    elif warm and not facts.agent_lives:
        cause = f"no agent maintains a standby at {facts.recovery}, but the settings ask for a warm one"
        remedy = Remedy(
            Command("standby", "--site", facts.recovery), ", or let ", Command("protect"), " run there, which starts it"
        )
        yield Finding("recovery-agent", Severity.WARNING, cause, remedy, subject=name)
    elif warm and facts.copy:
        yield Finding(
            "recovery-standby",
            Severity.WARNING,
            f"the standby at {facts.recovery} is not ready: {facts.copy}",
            subject=name,
        )
    elif warm:
        yield Finding("recovery-site", Severity.OK, f"a standby follows at {facts.recovery}", subject=name)
    elif facts.policy == "automatic":
        cause = f"{facts.recovery} takes over automatically, but cold"
        effect = "it must restore a snapshot before it serves"
        yield Finding("recovery-cold", Severity.WARNING, cause, 'standby = "warm" in [recovery]', effect, subject=name)
    else:
        yield Finding(
            "recovery-site", Severity.OK, f"{facts.recovery} is restored from the stores on request", subject=name
        )


def _check_address(facts: FailoverReadiness) -> Iterator[Finding]:
    """Warn if the recovery site listens only on a loopback address, which clients could not reach after a switch."""
    if _is_loopback(facts.recovery_host) and not _is_loopback(facts.primary_host):
        cause = f"after a switch only {facts.recovery} itself could reach its PostgreSQL on {facts.recovery_host}"
        yield Finding(
            "recovery-address",
            Severity.WARNING,
            cause,
            "listen in [recovery]: an address that clients reach",
            subject="recovery address",
        )


def _check_monitors(facts: FailoverReadiness) -> Iterator[Finding]:
    """Name the sentinels that watch the primary, or warn if automatic fail-over relies on a single monitor."""
    if facts.policy == "manual" or _is_loopback(facts.primary_host):
        return
    if facts.sentinels:
        yield Finding(
            "witnesses", Severity.OK, f"{', '.join(facts.sentinels)} also monitors the primary", subject="witnesses"
        )
    elif facts.policy == "automatic":
        cause = f"only {facts.recovery} monitors"
        effect = "from there a network failure and a site failure look the same"
        yield Finding(
            "witnesses",
            Severity.WARNING,
            cause,
            Remedy(Command("sentinel"), ", at a third site and at the primary's site"),
            effect,
            subject="witnesses",
        )


def _check_timeouts(facts: FailoverReadiness) -> Iterator[Finding]:
    """Warn of time limits so short that a restart or a brief network failure would cause an automatic switch."""
    if facts.policy != "automatic":
        return
    if facts.process_gone_s < _RESTART_S:
        cause = f"a restart of PostgreSQL that takes {facts.process_gone_s:g} s would cause a switch"
        yield Finding(
            "process-gone", Severity.WARNING, cause, 'process_gone = "2s" in [failover]', subject="process_gone"
        )
    if facts.site_gone_s < _MIN_SITE_GONE_S:
        cause = f"a network failure of {facts.site_gone_s:g} s would cause a switch"
        yield Finding("site-gone", Severity.WARNING, cause, 'site_gone = "8s" in [failover]', subject="site_gone")


def _check_durability(facts: FailoverReadiness) -> Iterator[Finding]:
    """Warn of [failover] settings that confirm commits which a disaster could lose."""
    if not facts.strict:
        cause = "after a switch saves are confirmed before they are protected"
        effect = "a second disaster would lose them"
        yield Finding("strict", Severity.WARNING, cause, "strict = true in [failover]", effect, subject="strict")
    if facts.without_quorum == "spool":
        cause = "while two stores are unavailable, saves are confirmed on one disk"
        effect = "a disaster would lose them"
        yield Finding(
            "without-quorum",
            Severity.WARNING,
            cause,
            'without_quorum = "block" in [failover]',
            effect,
            subject="without_quorum",
        )


def _is_loopback(host: str) -> bool:
    """Tell whether only this machine can reach ``host``: a loopback address, localhost, or a Unix socket."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host in {"", "localhost"} or host.startswith("/")
