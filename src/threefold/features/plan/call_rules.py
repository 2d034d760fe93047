"""Decides when `threefold plan serve` moves calls, and what the log of calls adds to the timelines. Pure.

A person's switch always wins. Calls move automatically only for the newest event, and only until a person switches.
They move back only from where the automatic switch left them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.features.calls.switch_record import CallRecord, Centre
from threefold.features.plan.failure_entries import SiteFacts, time_of
from threefold.features.plan.incident_timeline import AUTOMATIC, Ids, Incident, IncidentEntry
from threefold.kernel.output.words import sentence
from threefold.protect.sites.switch_steps import StepKind

CENTRES: Final = {"main": "the main centre", "second": "the second centre"}
BY_AUTOMATIC: Final = "threefold"  # also the author of `CallSwitch.reapply`
REQUEST_VALID_FOR: Final = timedelta(minutes=10)
_EVENT_VALID_FOR: Final = timedelta(hours=24)
_RUNS_AT_MOST: Final = timedelta(minutes=1)  # a switch without a logged end was interrupted after this time
_FIRST_RETRY_S: Final = 5
_MAX_RETRY_S: Final = 900
_AUTOMATIC_ID: Final = "automatic-"


@dataclass(frozen=True, slots=True)
class CallOrder:
    """The arguments of one `CallSwitch.switch`."""

    request_id: str
    to: Centre
    by: str
    reason: str


def requested(
    incidents: Sequence[Incident], log: Sequence[CallRecord] | None, ids: Ids, now: datetime
) -> Iterator[CallOrder | IncidentEntry]:
    """Yield an order to move the calls for each unanswered request from the CRM.

    A request that is not carried out yields the timeline entry that says why. ``log`` is None if [calls] is not
    configured.
    """
    requests = [(each, entry) for each in incidents for entry in each.of_kind("calls-requested")]
    answered = {entry.data.get("request") for each in incidents for entry in each.of_kind("calls")}
    newest = max((entry.at for _, entry in requests), default=now)
    # The switch for an earlier request can be later than this request, and does not replace it.
    asked = {entry.id for _, entry in requests}
    others = None if log is None else [each for each in log if each.id not in asked]
    for incident, request in requests:
        to, record = request.data.get("to"), next((each for each in log or () if each.id == request.id), None)
        if to not in CENTRES or (record is None and request.id in answered):
            continue
        why = _why_stale(request, others, newest, now)
        if record is None and why:
            text, data = (
                f"Calls were not moved to {CENTRES[to]}: {why}.",
                {"to": to, "ok": False, "request": request.id},
            )
            yield IncidentEntry(ids.of("calls refused", request.id), incident.id, now, "calls", text, AUTOMATIC, data)
        elif record is None or (not why and _has_no_end(record) and not _is_running(record, now)):
            yield CallOrder(request.id, to, request.author, f"requested in the incident “{incident.title}”")


def automatic(
    facts: SiteFacts, incidents: Sequence[Incident], log: Sequence[CallRecord], ids: Ids, now: datetime
) -> CallOrder | None:
    """The automatic switch that is due now. A failed one is repeated with growing pauses."""
    event = max(_events(facts, incidents, ids), key=lambda each: each[0], default=None)
    if event is None or now - event[0] > _EVENT_VALID_FOR:
        return None
    at, order = event
    attempts = [each for each in log if each.id.startswith(order.request_id)]
    if any(each.ok for each in attempts) or (attempts and not _retry_is_due(attempts, now)):
        return None
    # The order of the log holds also if the clock of the person's host is behind.
    later = [*(each for each in log if each.at >= at), *(log[log.index(attempts[0]) :] if attempts else ())]
    if order.to == "second" and any(_by_person(each) and (each.ok or each.to == "main") for each in later):
        return None
    if order.to == "main" and not _moved_automatically(log):
        return None
    return CallOrder(f"{order.request_id}-{len(attempts) + 1}", order.to, order.by, order.reason)


def logged(incidents: Sequence[Incident], log: Sequence[CallRecord], ids: Ids, now: datetime) -> list[IncidentEntry]:
    """The entries that the timelines lack for the switches while their incidents were open."""
    entries = []
    for incident in incidents:
        known = {(each.data.get("request"), each.data.get("outcome")) for each in incident.of_kind("calls")}
        requests = {each.id for each in incident.of_kind("calls-requested")}
        for record in log:
            during = record.id in requests or (incident.began_at <= record.at and incident.is_open_after(record.at))
            if during and (record.id, record.outcome) not in known and not _is_running(record, now):
                entries.append(_entry(record, incident, ids))
    return entries


def describe(record: CallRecord) -> str:
    """The outcome as sentences."""
    centre = CENTRES[record.to]
    if record.ok:  # its text names the centre
        return sentence(record.text)
    outcomes = {
        "failed": f"Calls could not be moved to {centre}.",
        "unknown": f"It is unknown whether calls have moved to {centre}.",
    }
    return " ".join(filter(None, (outcomes[record.outcome], sentence(record.text), sentence(record.hint))))


def _entry(record: CallRecord, incident: Incident, ids: Ids) -> IncidentEntry:
    data: dict[str, object] = {"to": record.to, "ok": record.ok, "outcome": record.outcome, "seconds": record.seconds}
    data |= {"request": record.id, "automatic": not _by_person(record)}
    text = describe(record) + (f"\nReason: {record.reason}" if record.reason else "")
    id_, at = ids.of("calls", incident.id, record.id, record.outcome), record.at + timedelta(seconds=record.seconds)
    return IncidentEntry(id_, incident.id, at, "calls", text, record.by if _by_person(record) else AUTOMATIC, data)


def _why_stale(request: IncidentEntry, log: Sequence[CallRecord] | None, newest: datetime, now: datetime) -> str:
    if log is None:
        return "the settings have no [calls] section, so move them in your telephone system"
    if request.at < newest or any(_by_person(each) and each.at > request.at for each in log):
        return "a later switch has replaced the request"
    if now - request.at > REQUEST_VALID_FOR:
        return "the request is older than 10 minutes. Ask again if it is still needed"
    return ""


def _events(facts: SiteFacts, incidents: Sequence[Incident], ids: Ids) -> Iterator[tuple[datetime, CallOrder]]:
    """When the primary's site was lost, and when it served again. The fail-back also counts after the incident."""

    def order(id_: str, to: Centre, reason: str) -> CallOrder:
        return CallOrder(_AUTOMATIC_ID + id_, to, BY_AUTOMATIC, f"site {facts.primary} {reason}")

    for entry in (entry for incident in incidents for entry in incident.entries):
        if entry.kind == "detected" and entry.data.get("site") == facts.primary:
            yield entry.at, order(entry.id, "second", "has failed")
        elif entry.data.get("recovered") == facts.primary:
            yield entry.at, order(entry.id, "main", "answers again")
    for switch in facts.recent:
        if switch.target == facts.primary and (serving := switch.step(StepKind.SERVING)):
            yield time_of(serving), order(ids.of("fail-back", switch.number), "main", "serves again")


def _moved_automatically(log: Sequence[CallRecord]) -> bool:
    """Whether the calls are at the second centre only because of an automatic switch."""
    moved = chosen = False
    for record in log:
        if _by_person(record):
            moved, chosen = False, record.to == "second" if record.ok else chosen
        elif record.to == "second":
            moved = moved or record.id.startswith(_AUTOMATIC_ID)
        elif record.ok:
            moved = False
    return moved and not chosen


def _retry_is_due(attempts: Sequence[CallRecord], now: datetime) -> bool:
    last, pause_s = attempts[-1], min(_FIRST_RETRY_S * 2 ** (len(attempts) - 1), _MAX_RETRY_S)
    return not _is_running(last, now) and now - last.at >= timedelta(seconds=last.seconds + pause_s)


def _by_person(record: CallRecord) -> bool:
    return record.by != BY_AUTOMATIC


def _has_no_end(record: CallRecord) -> bool:
    return record.outcome == "unknown" and not record.seconds


def _is_running(record: CallRecord, now: datetime) -> bool:
    return _has_no_end(record) and now - record.at < _RUNS_AT_MOST
