"""The action that ends the wait of commits: `threefold guard --now`.

It is needed when the stores fail, so its preview uses only the settings and the overview's measurement. If that
measurement says nothing, the command decides.
"""

from __future__ import annotations

from collections.abc import Iterator

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.console_visit import Visit
from threefold.features.console.next_action import GO_ON
from threefold.health.alerts.alerts_wiring import receivers_of
from threefold.health.rules.health_settings import setup_of
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.errors import Refused
from threefold.kernel.output.finding import Severity
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.constants import QUORUM

_SEE_OVERVIEW = "the overview shows the state"


async def _prepare(visit: Visit, _: Fields) -> Preview:
    return preview_of(visit.system.settings, await visit.system.measure())


def preview_of(settings: Settings, status: ProtectionStatus | None) -> Preview:
    """Say what the decision risks. ``status`` is None if there is no current measurement."""
    if refusal := _refusal(settings, status):
        return Preview(GO_ON.label, "", [], [], "", refusal=refusal)
    return Preview(
        GO_ON.label,
        GO_ON.label,
        ["guard", "--now"],
        happens=[
            "the waiting saves complete, and new ones no longer wait for the stores",
            "when the fault is repaired, the stores catch up, and the protection returns by itself",
        ],
        takes="Usually less than half a minute, until users can save again.",
        loses="Nothing now. If this site is lost before the protection is back, everything that was saved in the "
        "meantime is lost, with its files, although the application reported success.",
        warnings=list(_warnings(settings, status)),
        needs_name=True,
    )


def _refusal(settings: Settings, status: ProtectionStatus | None) -> Refused | None:
    if obstacle := settings.needs_unlimited_wait:
        is_production = status is None or not status.standing.reasons
        hint = setup_of(settings).way_out if is_production else _SEE_OVERVIEW
        return Refused(f"work cannot go on unprotected with {obstacle}", hint=hint)
    if status is None:
        return None
    if status.sites.active is not None and status.sites.active.under_way:
        text = "a switch to the other site is under way, so what is saved here would be lost"
        return Refused(text, hint="wait for the switch, or abandon it on the page Sites")
    if status.assessment.way_out:
        return None
    if status.assessment.goes_on:
        return Refused("work goes on unprotected already", hint=_SEE_OVERVIEW)
    if status.assessment.holds:
        return Refused("the protection works, and users can save", hint=_SEE_OVERVIEW)
    grave = {each.id for each in status.assessment.reasons if each.severity is not Severity.WARNING}
    if grave and grave <= {each.id for each in status.acceptable}:
        return Refused("users can save: the present fault makes no save wait", hint=_SEE_OVERVIEW)
    return None


def _warnings(settings: Settings, status: ProtectionStatus | None) -> Iterator[str]:
    if status is None or sum(each.answers for each in status.stores) < QUORUM:
        yield (
            "too few stores answer to tell whether another site has taken over. Go on only if this is the one database "
            "that the application uses"
        )
    if not receivers_of(settings):
        yield "no alert will say that work is unprotected, or that the protection is back: `[alerts]` has no receiver"


ACTIONS = [ConsoleAction("go-on", "", _prepare, runs_to_end=True)]
