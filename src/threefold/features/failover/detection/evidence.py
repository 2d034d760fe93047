"""Describes the observations behind a diagnosis, one a line, so that an operator can check it. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from threefold.features.failover.detection.monitor_report import (
    PostgresObservation,
    ProbeResult,
    ServerCondition,
    WriteWait,
)
from threefold.features.failover.detection.observation import STREAMED_S, MonitorView, Observation

_CONDITIONS = {
    ServerCondition.STARTING: "it is starting or recovering",
    ServerCondition.FULL: "it has no connection left",
    ServerCondition.SHUT_TO_US: "it rejects the login of the monitor",
    ServerCondition.STANDBY: "it is a standby",
    ServerCondition.FOREIGN: "it is another database system",
}
_MIN_SUSPENDED_S = 1.0


def evidence_of(observation: Observation) -> tuple[str, ...]:
    """Describe an observation in lines for the operator: each monitor's view, the WAL, the leader, the stores."""
    lines = [_describe_own_view(observation.own)]
    lines += [_describe_other_view(view) for view in observation.others]
    lines += [f"{name} has not been heard for {seconds(age)}" for name, age in observation.unheard.items()]
    lines += [
        f"WAL reached {source} {seconds(age)} ago"
        for source, age in observation.streams.items()
        if age <= 10 * STREAMED_S
    ]
    lines += [_draas(observation)] if observation.draas.epoch else []
    lines.append(_stores(observation))
    if not observation.others:
        lines.append(
            "no other monitor (`threefold sentinel`) reports: from here a network and a site failure look the same"
        )
    if not observation.ever:
        lines.append("no monitor has reached this primary since this agent started: the address may be wrong")
    if observation.missed_s >= _MIN_SUSPENDED_S:
        lines.append(
            f"this agent was suspended for {seconds(observation.missed_s)} so far, which does not count as silence"
        )
    return tuple(lines)


def _describe_own_view(view: MonitorView | None) -> str:
    """Return the line of evidence on what this agent's own monitor sees of the primary."""
    return "this agent has no observation yet" if view is None else f"this agent: {_describe_view(view)}"


def _describe_other_view(view: MonitorView) -> str:
    """Return the line of evidence on what another monitor has seen, with its name and the age of its report."""
    where = f" at {view.site}" if view.site else ""
    return f"{view.vantage}{where}, {seconds(view.report_s)} ago: {_describe_view(view)}"


def _describe_view(view: MonitorView) -> str:
    """List one monitor's probe results in words, such as "host answers, process answers, SQL answers in 2 ms"."""
    seen = view.seen
    parts = [f"host {_host(seen)}", f"process {_process(seen)}", f"SQL {_sql(view)}"]
    if seen.write is not ProbeResult.UNKNOWN:
        parts.append(f"write {_write(seen)}")
    if seen.condition in _CONDITIONS:
        parts.append(_CONDITIONS[seen.condition])
    if seen.disk_free is not None:
        parts.append(f"{seen.disk_free / 2**30:.1f} GiB of its disk free")
    if seen.detail:
        parts.append(seen.detail)
    return ", ".join(parts)


def _host(seen: PostgresObservation) -> str:
    """Describe in a word or two whether the primary's host answers, for a line of evidence."""
    return {
        ProbeResult.OK: "answers",
        ProbeResult.SILENT: "silent",
        ProbeResult.FAILED: "not reachable",
        ProbeResult.REFUSED: "refuses",
        ProbeResult.UNKNOWN: "not checked",
    }[seen.host]


def _process(seen: PostgresObservation) -> str:
    """Describe in a few words whether the postmaster answers new connections, for a line of evidence."""
    return {
        ProbeResult.OK: "answers",
        ProbeResult.REFUSED: "gone (connection refused)",
        ProbeResult.SILENT: "silent",
        ProbeResult.FAILED: "closes connections",
        ProbeResult.UNKNOWN: "not checked",
    }[seen.process]


def _sql(view: MonitorView) -> str:
    """Describe the result of the monitor's query, with its duration or the age of the last answer, as evidence."""
    ago = f", last answer {seconds(view.sql_s)} ago" if view.sql_s is not None else ", never answered"
    match view.seen.sql:
        case ProbeResult.OK:
            took = f" in {view.seen.sql_ms:.0f} ms" if view.seen.sql_ms is not None else ""
            return f"answers{took}"
        case ProbeResult.REFUSED:
            return f"refused{ago}"
        case ProbeResult.SILENT:
            return f"silent{ago}"
        case ProbeResult.FAILED:
            return f"failed{ago}"
        case ProbeResult.UNKNOWN:
            return "not checked"


def _write(seen: PostgresObservation) -> str:
    """Describe the result of the monitor's test commit, or what that commit waits for, for a line of evidence."""
    waits = {
        WriteWait.STORES: "waits for the stores",
        WriteWait.DISK: "waits for the disk",
        WriteWait.OTHER: "waits",
        WriteWait.NOTHING: "silent",
    }
    if seen.write is ProbeResult.OK and seen.write_age_s:
        return f"committed {seconds(seen.write_age_s)} before"
    return {ProbeResult.OK: "commits", ProbeResult.SILENT: waits[seen.waits]}.get(seen.write, seen.write.value)


def _draas(observation: Observation) -> str:
    """Return the line of evidence on the state of the DRaaS server, and on when its beacon last changed."""
    changed = f", its beacon changed {seconds(observation.draas_s)} ago" if observation.draas_s is not None else ""
    states = {
        ProbeResult.OK: f"is {observation.draas.state}",
        ProbeResult.SILENT: "is silent",
        ProbeResult.REFUSED: "was stopped",
    }
    return f"the DRaaS server {states.get(observation.draas.seen, 'has an unknown state')}{changed}"


def _stores(observation: Observation) -> str:
    """Return the line of evidence on which stores answer this agent, and which are silent."""
    answering = [name for name, answers in observation.stores.items() if answers]
    silent = observation.silent_stores
    if not silent:
        return f"{names(answering)} answer"
    return f"stores: {names(silent)} silent, {names(answering) if answering else 'none'} answering"


def names(which: Iterable[str]) -> str:
    """Join names for a sentence, as in "S1, S2 and S3"."""
    found = list(which)
    return " and ".join([", ".join(found[:-1]), found[-1]] if len(found) > 1 else found)


def seconds(age: float) -> str:
    """Format a duration for a sentence, as in "2.5 s"."""
    return f"{age:.1f} s"
