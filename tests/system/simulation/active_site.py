"""Reads the active site from the switches, like the bootstrap code of a real DRaaS server."""

from __future__ import annotations

from threefold.protect.sites.switch_steps import StepKind, Switches


def active_switch_number(switches: Switches) -> int:
    """Returns the number of the switch that made the current site active, or 0."""
    return next((each.number for each in reversed(switches.all) if each.took_over), 0)


def switch_in_progress(switches: Switches) -> bool:
    """Whether a switch is in progress, so that no leader may begin an epoch."""
    newest = switches.newest
    active = next((each for each in reversed(switches.all) if each.took_over), None)
    promoting = active is not None and active.last.kind is StepKind.PROMOTING
    return promoting or (newest is not None and newest.under_way)
