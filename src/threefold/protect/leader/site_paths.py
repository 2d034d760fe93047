"""Finds where a site keeps its data folder and its spool, from the settings alone."""

from __future__ import annotations

from pathlib import Path

from threefold.kernel.errors import BadInput
from threefold.protect.leader.spool_manager import SpoolLocation
from threefold.settings.sections.sections import Settings, Site


def data_dir_of(settings: Settings, site: Site) -> Path:
    """The data folder of that site's PostgreSQL, on its own machine. Raises BadInput where it is not configured."""
    if site.data_dir is None:
        section = "system" if site == settings.sites()[0] else "recovery"
        raise BadInput(
            f"the data folder of site {site.name} is not configured",
            hint=f"set data_dir in [{section}] of threefold.toml",
        )
    return site.data_dir


def spool_of(found: Settings) -> SpoolLocation | None:
    """The file that holds commits while fewer than two stores answer. None if commits wait instead."""
    limits = found.failover
    if limits.without_quorum != "spool":
        return None
    return SpoolLocation(found.path(limits.spool_dir) / f"{found.system.name}.spool", limits.spool_max_mib * 2**20)
