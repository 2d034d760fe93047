"""Reads and writes reports in a local folder: one subfolder for each report."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from threefold.features.drill.reports.files import FILE_NAMES, Files
from threefold.features.drill.reports.summary import number_of
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import cannot_read

_MAX_FILE_BYTES: Final = 256 * 2**20


def is_report(folder: Path) -> bool:
    """Whether the folder has the name of a report, or one of its files."""
    if not os.path.isdir(folder):  # noqa: PTH112 - Path.is_dir raises PermissionError
        return False
    return number_of(folder.name) is not None or any(os.path.lexists(folder / name) for name in FILE_NAMES)


def entries(folder: Path) -> list[Path]:
    """Sorted, without hidden ones; empty if the folder does not exist. Raises BadInput."""
    try:
        return sorted(each for each in folder.iterdir() if not each.name.startswith("."))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise cannot_read(folder, error) from None


def report_folders(folder: Path) -> list[Path]:
    """Return the subfolders of ``folder`` that hold a drill report. Raises BadInput."""
    return [each for each in entries(folder) if is_report(each)]


def read_report(folder: Path) -> dict[str, bytes]:
    """The files of a report that exist. A file is cut at a size that no report has. Raises BadInput."""
    files = {}
    for path in (folder / name for name in FILE_NAMES):
        try:
            if path.is_file():
                with path.open("rb") as file:
                    files[path.name] = file.read(min(path.stat().st_size, _MAX_FILE_BYTES))
        except OSError as error:
            raise cannot_read(path, error) from None
    return files


def write_report(folder: Path, files: Files) -> None:
    """Create a report's folder with all files, or not at all. Raises BadInput.

    As root, it gives the report to the owner of the folder above, who runs the scheduled drills.
    """
    temporary = folder.with_name(f".{folder.name}.{os.getpid()}")
    try:
        temporary.mkdir(parents=True, exist_ok=True)
        for name, data in files.items():
            with (temporary / name).open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        if os.geteuid() == 0 and (owner := folder.parent.stat()).st_uid != 0:
            for path in (*(temporary / name for name in files), temporary):
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
        temporary.rename(folder)
    except OSError as error:
        shutil.rmtree(temporary, ignore_errors=True)
        raise BadInput(
            f"cannot write {folder}: {(error.strerror or 'unknown reason').lower()}",
            hint="make the folder writable, or set another one as [drill] reports",
        ) from None
