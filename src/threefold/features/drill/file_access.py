"""Gives the application's command the recovered files, and keeps it away from production's.

A mount namespace puts the recovered sets at their original paths. Where the machine allows none, as in most containers,
Landlock denies these paths. Each way is tried with an empty command first, so the report states only what is in force.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.features.drill.sandbox import Sandbox, with_mounts

_VARIABLE: Final = "THREEFOLD_DRILL_FILES_"
_OTHER_PATHS: Final = "A hard link or a second mount of production's files is not covered."


@dataclass(frozen=True, slots=True)
class FileAccess:
    """Which files the drill's command sees: the recovered ones, and possibly those of production.

    ``recovered`` gives the recovered path for each set's name. ``mounted`` gives the recovered path for each original
    one, parents first. ``exposed`` holds production's paths that nothing protects.
    """

    recovered: Mapping[str, Path] = field(default_factory=dict)
    mounted: Mapping[Path, Path] = field(default_factory=dict)
    denied: tuple[Path, ...] = ()
    exposed: tuple[Path, ...] = ()

    @property
    def variables(self) -> dict[str, str]:
        return {_VARIABLE + name.upper().replace("-", "_"): str(path) for name, path in self.recovered.items()}

    def restriction(self, sandbox: Sandbox, ports: Collection[int] | None) -> Callable[[], None] | None:
        """What runs between fork and exec. ``ports``: None leaves the network open."""
        inner = None if ports is None else sandbox.for_command(ports, self.denied, self.recovered.values())
        return with_mounts(self.mounted, inner) if self.mounted else inner

    @property
    def measures(self) -> list[str]:
        found = [f"The application's command gets the recovered files in {', '.join(self.variables)}."]
        if self.mounted:
            found.append(
                f"A mount namespace gives it the recovered files in place of production's at {_listed(self.mounted)}, "
                "so it can neither read nor write production's there."
            )
        if self.denied:
            found.append(f"Landlock denies it reading and writing production's files in {_listed(self.denied)}.")
        return found

    @property
    def limits(self) -> list[str]:
        if self.exposed:
            return [f"The application's command could read and write production's files in {_listed(self.exposed)}."]
        if self.denied:
            seen = "The application's command can list the names of production's files, and change modes and times."
            return [seen, _OTHER_PATHS]
        return [_OTHER_PATHS] if self.mounted else []


def file_access(sets: Mapping[Path, Sequence[Path]], sandbox: Sandbox, *, isolate: bool, cwd: Path) -> FileAccess:
    """Choose how to keep the drill's command from production's files: by mounts, by denial, or not at all.

    ``sets`` gives production's paths for each recovered path, which has the set's name.
    """
    recovered = {path.name: path for path in sets}
    here = dict(sorted((old.resolve(), new) for new in sets for old in sets[new] if os.path.exists(old)))  # noqa: PTH110
    if not here:
        return FileAccess(recovered)
    hides_itself = any(new.is_relative_to(old) for new in sets for old in here)
    if isolate and not hides_itself and _starts(with_mounts(here, None), cwd):
        return FileAccess(recovered, mounted=here)
    denying = FileAccess(recovered, denied=tuple(here))
    if isolate and sandbox.limits_commands and _starts(denying.restriction(sandbox, ()), cwd):
        return denying
    return FileAccess(recovered, exposed=tuple(here))


def _starts(before_exec: Callable[[], None] | None, cwd: Path) -> bool:
    try:
        subprocess.run(["/bin/sh", "-c", ":"], preexec_fn=before_exec, cwd=cwd, env={}, check=True)
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _listed(paths: Collection[Path]) -> str:
    return ", ".join(map(str, paths))
