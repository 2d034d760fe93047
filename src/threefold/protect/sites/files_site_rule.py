"""Decides whether a files agent has the current files. Pure.

An agent that confirmed commits for an outdated folder would report files as safe that are stored nowhere, and would
record the newer files as deleted. So it works only while its site is active. After a switch, the current files are on
the host that has completed the copy; another host of that site still has those from before. A later recovery
brings them to its own host.
"""

from __future__ import annotations

from collections.abc import Collection

from threefold.protect.sites.switch_steps import StepKind, Switch, Switches


def why_idle(switches: Switches, *, first_site: str, site: str, sets: Collection[str], host: str | None) -> str:
    """Return why the files agent of these ``sets`` at ``site`` must not work now, or "" if it may.

    ``first_site`` is the site that is active before the first switch. ``host`` is the agent's machine. It is None if
    the agent was started with ``--site``, which states that it has that site's current files.
    """
    active = switches.active(first_site).site
    if active != site:
        return f"{active} is the active site, and this agent has the files of {site}"
    won = [each for each in switches.all if each.took_over and each.number > switches.after_switch]
    if host is None or not any(_hosts(each, sets) for each in won):
        return ""
    last = won[-1]
    if last.order.facts.get("without_files") or _hosts(last, sets) != {host}:
        return f"switch {last.number} has not brought the files to this host; if they are current, add --site {site}"
    return ""


def _hosts(switch: Switch, sets: Collection[str]) -> set[str]:
    """Return the hosts on which ``switch`` has completed a copy of any of these sets of files."""
    step = switch.step(StepKind.PROMOTING)
    files = step.facts.get("files", ()) if step else ()
    return {each["host"] for each in files if each["name"] in sets and each["copied"]}
