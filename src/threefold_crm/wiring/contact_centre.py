"""Judges the contact centre's part of a drill from the export of the CRM's plan. Pure.

A check that does not pass is a deviation. It does not fail the drill, because the recovery has worked.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from threefold.features.drill.drill_result import DrillCheck


def contact_centre_checks(
    plan: Mapping[str, Any], stored: Mapping[str, Any] | None, *, seats: int, reachable: Mapping[str, int]
) -> tuple[DrillCheck, ...]:
    """Check in a drill that the recovered plan, scripts, seats and customers would serve a contact centre.

    ``plan`` is the plan of the recovered copy, and ``stored`` that of the stores.
    """
    findings = " ".join(plan["findings"])
    return (
        _approval(plan),
        DrillCheck("The plan is complete", not findings, findings or "nothing is missing, and nothing has ended"),
        _stored(plan, stored),
        _scripts(plan),
        DrillCheck(
            "Extra seats are prepared", bool(seats), f"seats with a login: {seats}" if seats else "the plan has none"
        ),
        _customers(reachable),
    )


def _approval(plan: Mapping[str, Any]) -> DrillCheck:
    name = "The plan is approved"
    if not plan["version"]:
        return DrillCheck(name, passed=False, detail="it was never approved")
    changed = plan["changed_since_approval"]
    return DrillCheck(name, not changed, f"version {plan['version']}{', but changed since then' if changed else ''}")


def _stored(plan: Mapping[str, Any], stored: Mapping[str, Any] | None) -> DrillCheck:
    name = "The plan is in the stores"
    if stored is None:
        return DrillCheck(name, passed=False, detail="none was found; `threefold plan serve` keeps it there")
    if stored["version"] != plan["version"]:
        detail = f"the stores have version {stored['version']}, and the database has version {plan['version']}"
        return DrillCheck(name, passed=False, detail=detail)
    return DrillCheck(name, passed=True, detail="it can be read without the database")


def _scripts(plan: Mapping[str, Any]) -> DrillCheck:
    scripts = plan["scripts"].values()
    covered, count = sum(map(bool, scripts)), sum(map(len, scripts))
    detail = f"approved scripts: {count}, for {covered} of {len(scripts)} scenarios"
    return DrillCheck("Each scenario has an approved script", covered == len(scripts), detail)


def _customers(counts: Mapping[str, int]) -> DrillCheck:
    detail = (
        f"{counts['will_be_told']:,} of {counts['affected']:,} by e-mail; opted out: {counts['opted_out']:,}; without "
        f"an address: {counts['no_address']:,}. No message was sent"
    )
    return DrillCheck("Customers can be told", bool(counts["will_be_told"]) or not counts["affected"], detail)
