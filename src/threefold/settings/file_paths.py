"""Where each site has the application's files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from threefold.kernel.errors import BadInput
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings, Site


def files_folder(site: Site) -> Path:
    """The default folder of the site's copies; also has their markers and its agents' logs. Raises BadInput."""
    if site.data_dir is None:
        raise BadInput(
            f"the data folder of site {site.name} is not configured", hint="set its data_dir in threefold.toml"
        )
    return site.data_dir.with_name(f"{site.data_dir.name}.files")


def path_at(settings: Settings, site: Site, files: FileSet) -> str:
    """The set's path while ``site`` is active. Raises BadInput."""
    if files.is_bucket:
        return files.path
    if site.name == settings.sites()[0].name or files.on_failover == "stay":
        return str(settings.path(Path(files.path)))
    if files.recovery_path is not None:
        return str(settings.path(files.recovery_path))
    return str(files_folder(site) / files.name if files.is_copied else settings.path(Path(files.path)))


def folders_written_at(settings: Settings, site: Site) -> list[Path]:
    """What the agent of this site writes for the files; the path of a set may also be a file. Raises BadInput."""
    paths = [Path(path_at(settings, site, each)) for each in settings.files if each.is_copied]
    own = [files_folder(site)] if moving_standbys(settings.files) else []
    return [*own, *(each for each in paths if each.parent not in own)]


def moving_standbys(sets: Sequence[FileSet]) -> list[str]:
    """The standby names whose agent runs at the active site. The others stay on their hosts."""
    return sorted({each.standby for each in sets} - {each.standby for each in sets if each.on_failover == "stay"})


def marker_of(folder: Path, name: str) -> Path:
    """Return the path of the marker file that exists while a site's folder of the set ``name`` is a standby's copy.

    ``folder`` is the result of `files_folder`.
    """
    return folder / f"{name}.copy"
