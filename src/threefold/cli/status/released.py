"""Recognises the state after `threefold down --release`, whose findings have one cause and one remedy."""

from __future__ import annotations

from dataclasses import replace

from threefold.cli.shared.protect_again import protect_again
from threefold.cli.status.summary import ALWAYS_SHOWN
from threefold.health.rules.causes import Event, events_of
from threefold.health.status.conclusion import is_elsewhere
from threefold.health.status.system_status import ProtectionStatus
from threefold.host.up.up_lock import is_free
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.settings.deployment import Runner
from threefold.settings.deployment_reader import deployment_of, ownership_of
from threefold.settings.sections.sections import Settings


def with_release_as_cause(status: ProtectionStatus, settings: Settings, *, stores_stopped: bool) -> ProtectionStatus:
    """Replace the reasons that a release explains by one. ``stores_stopped``: the stores have ended with `up`."""
    events = events_of(status.assessment.reasons)
    stop = next((each.cause for each in events if Trait.STOPPED in each.cause.traits), None)
    is_released = (stop or stores_stopped) and any(each.origin is Origin.SETTING for each in events)
    if not is_released or not _up_restores(status, settings):
        return status
    cause = Finding(
        "released",
        Severity.CRITICAL,
        "Threefold is stopped, and saves do not wait for the stores",
        protect_again(settings.folder, is_managed=status.manager is not None),
        since_s=stop.since_s if stop else None,
    )
    explained = {
        fault for each in events if _ends_with_up(each, stores_stopped=stores_stopped) for fault in each.findings
    }
    others = (each for each in status.assessment.reasons if each not in explained or each.kind in ALWAYS_SHOWN)
    return replace(
        status,
        assessment=replace(status.assessment, reasons=(cause, *others)),
        acceptable=tuple(each for each in status.acceptable if each.id != "guard-absent"),
    )


def _up_restores(status: ProtectionStatus, settings: Settings) -> bool:
    """Decide whether this is a stopped folder of `threefold up` for an existing database in production."""
    if status.standing.reasons or is_elsewhere(status.leader) or ownership_of(settings).owns_primary:
        return False
    deployment = deployment_of(settings)
    return deployment.runner is Runner.UP and deployment.has_own_folder and is_free(settings.folder)


def _ends_with_up(event: Event, *, stores_stopped: bool) -> bool:
    if event.origin is Origin.STORES:
        return stores_stopped
    return event.origin in {Origin.SERVICE, Origin.SETTING, Origin.AGENT} or event.cause.id == "guard-absent"
