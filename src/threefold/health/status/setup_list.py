"""Lists what a system needs before it can be left alone, for the end of `threefold up` and the console's overview.

`setup_list` collects the facts from the settings, the status and this machine's units. `decide` is pure. One of these
facts is what would report the loss of this machine: a heartbeat's monitor, a sentinel or a desk, on another one.
"""

from __future__ import annotations

import ipaddress
import os
import shlex
import socket
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import psutil

from threefold.health.alerts.alerts_wiring import heartbeat_url, receivers_of
from threefold.health.checks.site_stores import site_finding, stores_at_site
from threefold.health.checks.survival_notice import worth_saying
from threefold.health.health_feature import HealthFeatures
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import in_image, systemd_runs
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.words import sentence, together
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.reports.check_results import reported
from threefold.protect.reports.survival import Survival
from threefold.protect.sites.agent_beacon import SILENCE_S
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.address import is_loopback
from threefold.storage.stores.keeping import ATTACK_PAGE

_THIS_MACHINE: Final = "this machine"

_LOOKUP_S: Final = 0.5
_HOST_OF_CONTAINER: Final = {"host.docker.internal", "host.containers.internal"}


@dataclass(frozen=True, slots=True, kw_only=True)
class SetupHost:
    """What starts Threefold on this machine.

    ``enabled``: the roles of the system's units that start at boot. ``leader_elsewhere``: the host of the DRaaS server,
    if that is another one. ``watchers``: the other hosts on which a sentinel or an agent runs; None if that is unknown.
    """

    enabled: frozenset[str] = frozenset()
    has_systemd: bool = True
    is_container: bool = False
    leader_elsewhere: str = ""
    has_outside_heartbeat: bool | None = False
    watchers: tuple[str, ...] | None = ()
    restart: str = ""  # the command that restarts the services
    has_desk: bool = False  # an emergency desk on another machine hears from this site
    has_site: bool = False  # this is an emergency desk, and its site reports to it


def setup_list(
    settings: Settings, status: ProtectionStatus | None, features: HealthFeatures, config: Path | None = None
) -> list[SetupItem]:
    """Return the entries, without asking a store. ``config``: the settings file, by default the folder's own."""
    leader = status.leader.host if status and status.leader else ""
    faults = reported(status.leader.checks) if status and status.leader else ()
    deployment = deployment_of(settings)
    host = SetupHost(
        enabled=frozenset(deployment.units),
        has_systemd=systemd_runs(),
        is_container=in_image(),
        leader_elsewhere=leader if leader != socket.gethostname() else "",
        has_outside_heartbeat=has_outside_heartbeat(settings),
        watchers=_watchers(status, leader or socket.gethostname()) if status else None,
        restart=deployment.service_restart,
        has_desk=has_outside_desk(settings) and all(each.id != "desk-away" for each in faults),
        has_site=has_connected_site(settings) and all(each.id != "site-silent" for each in faults),
    )
    silent = [store.name for store in status.stores if not store.answers] if status else []
    config = config or settings.folder / local_files.SETTINGS
    survival = worth_saying(settings, status.survival if status else None)
    items = decide(settings, config, host, receivers_of(settings), silent=silent, survival=survival)
    items += (item for each in features.each for item in each.setup_items(status, _option(config)))
    return [as_running(each, faults, host, config) for each in items]


def as_running(item: SetupItem, faults: Sequence[Finding], host: SetupHost, config: Path) -> SetupItem:
    """Reopen an entry that the settings fulfil, if the leader's ``faults`` show that they have no effect."""
    needs_heartbeat = item.key == "watch" and host.has_outside_heartbeat
    if not item.done or not (item.key == "alerts" or needs_heartbeat):
        return item
    causes = {each.id: each.cause for each in faults}
    if "[alerts]" in causes.get("settings-outdated/protect", ""):
        text = f"A new {'heartbeat' if needs_heartbeat else 'receiver'} is not used until Threefold is restarted."
        return replace(item, done=None, text=text, command=host.restart if host.enabled & {"protect", "up"} else "")
    if needs_heartbeat and "alerts/heartbeat" in causes:
        text = "The heartbeat cannot be called, so a loss of the machine may tell nobody."
        return replace(item, done=None, text=text, command=f"threefold alerts set {_option(config)}")
    return item


def _watchers(status: ProtectionStatus, watched: str) -> tuple[str, ...] | None:
    """Return the hosts besides ``watched`` on which a sentinel or an agent runs, or None if that is unknown."""
    sites = status.sites
    agents = [each for name, each in sites.agents.items() if sites.ages[name] < SILENCE_S and each.role != "stopped"]
    hosts = {*(agent.host for agent in agents), *(sites.sentinels or ())} - {watched}
    return None if sites.sentinels is None and not hosts else tuple(sorted(hosts))


def decide(
    settings: Settings,
    config: Path,
    host: SetupHost,
    receivers: Sequence[str],
    *,
    silent: Sequence[str] = (),
    survival: Survival | None = None,
) -> list[SetupItem]:
    """Decide each entry of the core. ``silent`` has the stores that do not answer."""
    option = _option(config)
    return [
        _reboot(settings, config, host),
        _alerts(receivers, option),
        _watch(host, receivers, option),
        _stores(settings, silent, option),
        *([_attack(survival, option)] if survival else []),
    ]


def _option(config: Path) -> str:
    return f"--config {shlex.quote(str(config))}"


def _reboot(settings: Settings, config: Path, host: SetupHost) -> SetupItem:
    target = str(config.parent) if config.name == local_files.SETTINGS else settings.system.name
    command = f"threefold service install {shlex.quote(target)}"
    done: bool | None = False
    if host.enabled & {"protect", "up"}:
        done = settings.system.max_wait is None or "guard" in host.enabled
        text = "systemd starts Threefold at boot." if done else "No service enforces max_wait after a reboot."
    elif host.is_container:
        done = None
        command = ""
        text = "Threefold runs in a container. Check that it has a restart policy."
    elif host.leader_elsewhere:
        done = None
        text = f"Threefold runs on {host.leader_elsewhere}. Check there that it is a service."
        command = "threefold service list"
    else:
        text = "Nothing starts Threefold after a reboot or a closed terminal."
        text += "" if host.has_systemd else " Its services need systemd, which does not run on this machine."
    page = "docs/howto/run-as-a-service.md"
    return SetupItem(
        key="reboot", title="Survives a reboot", done=done, text=text, command="" if done else command, page=page
    )


def _alerts(receivers: Sequence[str], option: str) -> SetupItem:
    text = f"Alerts go to: {', '.join(receivers)}."
    command = ""
    if not receivers:
        text = "No alert is sent when something fails."
        command = f"threefold alerts set {option}"
    page = "docs/tutorial/alerts.md"
    return SetupItem(
        key="alerts", title="Alerts have a receiver", done=bool(receivers), text=text, command=command, page=page
    )


def _watch(host: SetupHost, receivers: Sequence[str], option: str) -> SetupItem:
    """A lost machine sends nothing, so another one must notice. A sentinel or an agent needs a receiver for that."""
    machine = host.leader_elsewhere or _THIS_MACHINE
    watchers = host.watchers if set(receivers) - {"heartbeat"} else ()
    advice = "Add a heartbeat elsewhere." if "heartbeat" in receivers else "Add a heartbeat."
    done: bool | None = True
    if host.has_outside_heartbeat:
        text = "A heartbeat is set: its monitor reports when the calls end."
    elif host.has_desk:
        text = "The emergency desk reports when this site is down."
    elif host.has_site:
        text = "The connected site reports when this desk does not answer."
    elif host.has_outside_heartbeat is None and not watchers:
        done = None
        text = f"The heartbeat's URL cannot be read, so the loss of {machine} may tell nobody."
    elif watchers is None:
        done = None
        text = f"The loss of {machine} may tell nobody. {advice}"
    elif not watchers:
        done = False
        text = f"The loss of {machine} would tell nobody. {advice}"
    elif host.is_container:  # each container has its own host name
        done = None
        text = f"Check that {watchers[0]}, which watches {machine}, is on another one."
    else:
        text = f"Threefold watches from {together(list(watchers))}."
    command = "" if done else f"threefold alerts set {option}"
    page = "docs/tutorial/alerts.md"
    return SetupItem(key="watch", title="Watched from outside", done=done, text=text, command=command, page=page)


def _stores(settings: Settings, silent: Sequence[str], option: str) -> SetupItem:
    """Stores are independent if no place has two of them, because any two must survive the loss of the third."""
    replaced = {store.replaces for store in settings.store}
    names, risk = _lost_together(settings)
    text = "The stores have different addresses, providers or regions."
    command = ""
    silent = [name for name in silent if name not in replaced]
    if len(silent) == 1:  # replacing another store now would leave one copy
        text = f"{silent[0]} does not answer. If it is lost, replace it. URL is the new store's address."
        command = f"threefold store replace {silent[0]} URL {option}"
    elif len(silent) >= QUORUM:
        text = f"{' and '.join(silent)} do not answer. No store can be replaced until two stores answer."
        command = f"threefold store status {option}"
    elif len(names) > 1:
        text = f"{risk} Replace {names[-1]} by a store elsewhere. URL is its address."
        command = f"threefold store replace {names[-1]} URL {option}"
    page = "docs/howto/replace-a-store.md"
    return SetupItem(
        key="stores", title="Stores have separate addresses", done=not command, text=text, command=command, page=page
    )


def _lost_together(settings: Settings) -> tuple[list[str], str]:
    """Return the stores at the site if these are too many, or else the most in one place. The text names their risk."""
    finding = site_finding(settings)
    if finding and finding.is_fault:
        names = [store.name for store in stores_at_site(settings)]
        return names, sentence(f"{finding.cause}, and would be lost with it")
    replaced = {store.replaces for store in settings.store}
    places: dict[str, list[str]] = {}
    for store in (each for each in settings.store if each.name not in replaced):
        places.setdefault(_place(store), []).append(store.name)
    place, names = max(places.items(), key=lambda each: len(each[1]))
    where = f"on {place}" if place == _THIS_MACHINE else f"at {place}"
    return names, f"{together(names)} are {where}, and can be lost together."


def _place(store: Store) -> str:
    """The failure domain of a store: its server's host, or else its provider and region."""
    if store.host and is_loopback(store.host):
        return _THIS_MACHINE
    provider = store.provider or store.kind.provider
    return store.host or " ".join(filter(None, (provider, store.region)))


def _attack(survival: Survival, option: str) -> SetupItem:
    text = survival.text
    command = ""
    if not survival.survives:
        text += f" Let two stores keep deleted copies ({ATTACK_PAGE}), and test them."
        command = f"threefold check {option}"
    return SetupItem(
        key="attack",
        title="The copies survive an attacker",
        done=survival.survives,
        text=text,
        command=command,
        page=ATTACK_PAGE,
    )


def has_outside_heartbeat(settings: Settings) -> bool | None:
    """Decide whether a heartbeat is set that is not known to name this machine. None: its URL cannot be read here."""
    try:
        url = heartbeat_url(settings)
    except ThreefoldError:
        return None
    return url is not None and not _is_this_machine((urlsplit(url).hostname or "").rstrip("."))


def has_outside_desk(settings: Settings) -> bool:
    """Decide whether an emergency desk is connected that is not known to be on this machine."""
    url = settings.desk.url
    return url is not None and not _is_this_machine(urlsplit(url).hostname or "")


def has_connected_site(settings: Settings) -> bool:
    """Decide whether this is an emergency desk to which a site has connected."""
    return settings.desk.here and os.path.lexists(settings.folder / local_files.DESK_STATE)


def _is_this_machine(host: str) -> bool:
    if host in {socket.gethostname().lower(), *_HOST_OF_CONTAINER} or f".{host}".endswith(".localhost"):
        return True
    own = set()
    with suppress(OSError):  # a unit of systemd may forbid the netlink socket
        own = {each.address for interface in psutil.net_if_addrs().values() for each in interface}
    return any(each.is_loopback or each.is_unspecified or str(each) in own for each in _addresses(host))


def _addresses(host: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return the addresses of a host, or none while they are unknown."""
    with suppress(ValueError):
        return [ipaddress.ip_address(host)]
    lookup = _lookup(host)
    return list(map(ipaddress.ip_address, lookup.result())) if lookup.done() and not lookup.exception() else []


@cache
def _lookup(host: str) -> Future[list[str]]:
    """Resolve a name once. A slow name server delays only the first caller, and briefly."""
    lookup = in_own_thread(lambda: [str(each[4][0]) for each in socket.getaddrinfo(host, None)])
    wait([lookup], _LOOKUP_S)
    return lookup
