"""The target folder of a recovery, which can be continued after a crash.

Invariant: `MARKER` is written first, into an empty folder. So all files next to an unfinished marker belong to the
recovery, and an interrupted one can be run again, with any target. Files that match the snapshot's digests are kept,
others are written again, and files that the snapshot does not have are deleted. A folder with a finished marker, or
with any other content, may be a database in use and is refused.

Tablespaces are placed next to the data folder (``INTO-tablespaces/<oid>``). Inside it, a base backup of the recovered
server would contain them twice.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.vault.manifest import Manifest, Tablespace

MARKER: Final = "threefold-recovery.json"
# tablespace_map is in every backup, but its links lead to the old machine; the recovery creates its own. standby.signal
# is in the backup of a standby: it overrides recovery.signal, and the server would never be promoted.
_NOT_RESTORED: Final = frozenset({"tablespace_map", "standby.signal", MARKER})
_MARGIN_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Destination:
    """The folders into which a snapshot is restored. ``tablespaces``: OID → folder."""

    into: Path
    tablespaces: Mapping[int, Path]

    @classmethod
    def of(cls, into: Path, tablespaces: tuple[Tablespace, ...], mapping: Mapping[int, Path]) -> Destination:
        """Raises BadInput for a mapping of a tablespace that the snapshot does not have."""
        into = into.absolute()
        unknown = sorted(mapping.keys() - {space.oid for space in tablespaces})
        if unknown:
            there = ", ".join(f"{space.oid} ({_shown(space.location)})" for space in tablespaces) or "none"
            raise BadInput(f"the snapshot has no tablespace {unknown[0]}", hint=f"it has {there}")
        sibling = into.with_name(f"{into.name}-tablespaces")
        return cls(
            into,
            {
                # A relative location is one in place (allow_in_place_tablespaces): a folder, not a link.
                space.oid: mapping.get(space.oid, sibling / str(space.oid)).absolute()
                for space in tablespaces
                if Path(space.location).is_absolute()
            },
        )

    def path(self, name: str) -> Path | None:
        """The target path of a file in the manifest; None: it is not restored."""
        if name in _NOT_RESTORED:
            return None
        first, _, rest = name.partition("/")
        if first == "pg_tblspc":
            oid, _, inner = rest.partition("/")
            if oid.isdigit() and int(oid) in self.tablespaces:
                return self.tablespaces[int(oid)] / inner
        return self.into / name

    def roots(self) -> list[Path]:
        return [self.into, *self.tablespaces.values()]

    def claim(self, record: Mapping[str, Any], *, rebuild: bool = False) -> bool:
        """Create the folders and the marker. True: the folders have an unfinished recovery, which is continued.

        ``rebuild``: replace the existing database, as if it were an unfinished recovery. The caller has checked that
        this is allowed and that no server runs on it. Raises Refused for any other content.
        """
        ours = self.check(rebuild=rebuild)
        with disk_errors(self.into):
            # The data folder and its marker come first, because the marker names the other folders.
            self.into.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.into.chmod(0o700)
            self.mark({**record, "finished": False, "tablespaces": [str(path) for path in self.tablespaces.values()]})
            for root in self.tablespaces.values():
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
        return ours

    def check(self, *, rebuild: bool = False) -> bool:
        """Like `claim`, but writes nothing. Raises BadInput for folders that are not usable."""
        ours = rebuild or self._unfinished()
        for root in self.roots():
            if root.exists() and not root.is_dir():
                raise Refused(f"{root} is not a folder", hint="name a new or an empty folder")
            # A recovery that was killed while it wrote its first marker leaves only the temporary file.
            found = next((each.name for each in _listed(root) if each.name != f"{MARKER}.new"), None)
            if not ours and found is not None:
                hint = "name a new folder inside it" if found == "lost+found" else "name a new or an empty folder"
                raise Refused(f"{root} is not empty, it contains {_shown(found)}", hint=f"{hint}; nothing was changed")
            inside = next((other for other in self.roots() if other != root and root.is_relative_to(other)), None)
            if not ours and (inside or self.roots().count(root) > 1):
                raise BadInput(
                    f"{root} is named for two parts of the database", hint="give each tablespace its own folder"
                )
            existing = existing_parent(root)
            if not os.access(existing, os.W_OK | os.X_OK):
                raise BadInput(f"{existing} cannot be written", hint="check its permissions, or name another folder")
        return ours

    def mark(self, record: Mapping[str, Any]) -> None:
        """Replace the marker, durably."""
        write_durably(self.into / MARKER, f"{json.dumps(record, indent=1)}\n")

    def space_needed(self, manifest: Manifest, wal_bytes: int) -> Mapping[Path, int]:
        """Folder → the bytes that a new recovery writes there."""
        wanted = dict.fromkeys(self.roots(), 0)
        wanted[self.into] += wal_bytes
        for file in manifest.files:
            path = self.path(file.path)
            if path is not None:
                wanted[next(root for root in reversed(self.roots()) if path.is_relative_to(root))] += file.size
        return wanted

    def check_room(self, bytes_wanted: Mapping[Path, int]) -> None:
        """Check the free disk space. ``bytes_wanted``: folder → bytes still to be written. Raises BadInput."""
        disks: dict[int, tuple[Path, int]] = {}
        for root, wanted in bytes_wanted.items():
            folder = existing_parent(root)
            device = folder.stat().st_dev
            first, so_far = disks.get(device, (folder, 0))
            disks[device] = (first, so_far + wanted)
        for folder, wanted in disks.values():
            free = shutil.disk_usage(folder).free
            if wanted + _MARGIN_BYTES > free:
                raise BadInput(
                    f"the disk of {folder} has {free:,} bytes free, and the recovery needs {wanted + _MARGIN_BYTES:,}",
                    hint="free disk space, or name a folder on another disk; an unfinished recovery continues where "
                    "it stopped",
                )

    def _unfinished(self) -> bool:
        try:
            record = json.loads((self.into / MARKER).read_text())
        except (FileNotFoundError, NotADirectoryError):
            return False
        except ValueError:
            record = {}  # not written by this program, which replaces the marker atomically
        if record.get("finished") is not False:
            return False
        refuse_running(self.into)
        before = {Path(path) for path in record.get("tablespaces", ())}
        return all(root == self.into or root in before or not root.exists() for root in self.roots())


def _shown(path: str) -> str:
    """The path as printable text: it may contain bytes that are not UTF-8."""
    return path.encode(errors="surrogateescape").decode(errors="backslashreplace")


def existing_parent(path: Path) -> Path:
    """The folder itself, or its nearest parent that exists."""
    return next(each for each in (path, *path.absolute().parents) if each.exists())


def _listed(folder: Path) -> Iterator[Path]:
    """The entries of a folder. Raises BadInput where it is not readable."""
    try:
        yield from folder.iterdir() if folder.exists() else ()
    except OSError as error:
        raise BadInput(f"cannot read {folder}: {error.strerror}", hint="check its permissions") from None


def refuse_running(data_dir: Path) -> None:
    """Raises Refused where a PostgreSQL runs on the folder."""
    try:
        pid = int((data_dir / "postmaster.pid").read_text().split("\n", 1)[0])
        running = Path(psutil.Process(pid).cwd()) == data_dir.resolve()
    except (OSError, ValueError, psutil.Error):
        return
    if running:
        raise Refused(f"PostgreSQL is running in {data_dir}, process {pid}", hint=f"stop it: pg_ctl stop -D {data_dir}")


def write_durably(path: Path, text: str) -> None:
    """Create or replace a file atomically and sync it to disk. An existing file keeps its owner."""
    new = path.with_name(f"{path.name}.new")
    with new.open("w", errors="surrogateescape") as file:
        os.fchmod(file.fileno(), 0o600)
        if path.exists() and os.geteuid() == 0:
            # The file may belong to PostgreSQL's user, who has to be able to read the new one.
            before = path.stat()
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def disk_errors(folder: Path) -> Iterator[None]:
    """Convert OSError to errors with hints."""
    try:
        yield
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise Unavailable(
                f"the disk of {folder} is full",
                hint="free disk space and run the same command again: it continues where it stopped; or delete the "
                "folder",
            ) from None
        raise BadInput(
            f"cannot write {error.filename or folder}: {error.strerror}", hint="check the folder and its permissions"
        ) from None
