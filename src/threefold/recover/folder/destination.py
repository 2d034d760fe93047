"""The target folder of a recovery, which can be continued after a crash.

Invariant: `MARKER` is written first, into an empty folder. So all files next to an unfinished marker belong to the
recovery, and an interrupted one can be run again, with any target. Files that match the snapshot's digests are kept,
others are written again, and files that the snapshot does not have are deleted. A folder with a finished marker, or
with any other content, may be a database in use and is refused, unless the caller has checked it (reuse/).

The control file has another name until the folder is complete, so that no program can start a server on it.

Tablespaces, also those that the log creates, are placed next to the data folder (``INTO-tablespaces/<oid>``). Inside
it, a base backup of the recovered server would contain them twice.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NoReturn

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.installation import job_may_write
from threefold.kernel.output.user_shell import as_owner
from threefold.kernel.output.words import shown_path
from threefold.postgres.binaries import ServerAccount, find_binaries, major_of
from threefold.postgres.server.pid_file import postmaster_of
from threefold.postgres.server.process import chown_tree
from threefold.protect.files.sources.mounts import ends_with_container
from threefold.recover.conf_overrides import HISTORY_MARKS, PROMOTED, REPLAYING
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import MARKER, MARKER_DRAFT, Marker, read_marker, write_marker
from threefold.storage.vault.manifest import Manifest, Tablespace

# tablespace_map is in every backup, but its links lead to the old machine; the recovery creates its own. standby.signal
# is in the backup of a standby: it overrides recovery.signal, and the server would never be promoted. The last
# three remain from a recovery that Patroni has started, and would replace newer settings.
_NOT_RESTORED: Final = frozenset({"tablespace_map", "standby.signal", MARKER, PROMOTED, REPLAYING, HISTORY_MARKS})
_CONTROL: Final = "global/pg_control"
_MARGIN_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Destination:
    """The folders into which a snapshot is restored, and the marker file that says whose they are.

    ``into`` is the data folder, and ``tablespaces`` has the folder of each tablespace, by OID. If ``wal`` is set,
    pg_wal is a link to that folder.
    """

    into: Path
    tablespaces: Mapping[int, Path]
    wal: Path | None = None
    reusable: bool = False  # the command offers --reuse, which the hint of a refusal then names

    @classmethod
    def of(
        cls, into: Path, tablespaces: tuple[Tablespace, ...], mapping: Mapping[int, Path], wal: Path | None = None
    ) -> Destination:
        """Choose the folders for a database with these tablespaces, without creating anything.

        A tablespace gets the folder that ``mapping`` names for its OID, or else ``INTO-tablespaces/<oid>``. Raises
        BadInput if ``mapping`` has an OID that is not among ``tablespaces``.
        """
        into = into.absolute()
        unknown = sorted(mapping.keys() - {space.oid for space in tablespaces})
        if unknown:
            there = ", ".join(f"{space.oid} ({shown_path(space.location)})" for space in tablespaces) or "none"
            raise BadInput(f"the snapshot and the log have no tablespace {unknown[0]}", hint=f"they have {there}")
        return cls(
            into,
            {
                # A tablespace with a relative location (allow_in_place_tablespaces) is a plain folder, not a link.
                space.oid: mapping.get(space.oid, _sibling(into) / str(space.oid)).absolute()
                for space in tablespaces
                if Path(space.location).is_absolute()
            },
            wal.absolute() if wal else None,
        )

    def extended(self, created: tuple[Tablespace, ...], mapping: Mapping[int, Path] | None = None) -> Destination:
        """Claim and link folders for the tablespaces that the log creates, and return the destination with them.

        Raises Refused if such a folder has other files.
        """
        new = Destination.of(self.into, created, mapping or {}).tablespaces
        more = replace(self, tablespaces={**new, **self.tablespaces})
        more._claim_more(claimed=set(self.roots()))  # noqa: SLF001 - of the same class
        return more

    def only(self, oids: Collection[int]) -> Destination:
        """Return the destination with only these tablespaces, and remove the links of the others.

        For example, the user may have named a folder for a tablespace that was created only after the target.
        """
        for oid in self.tablespaces.keys() - oids:
            (self.into / "pg_tblspc" / str(oid)).unlink(missing_ok=True)
        return replace(self, tablespaces={oid: folder for oid, folder in self.tablespaces.items() if oid in oids})

    def _claim_more(self, *, claimed: set[Path]) -> None:
        """Check, record in the marker, create and link the folders that are not among the ``claimed`` ones yet."""
        self.check_roots(claimed=claimed)
        with disk_errors(self.into):
            self._create(read_marker(self.into))
            self.link()

    def path(self, name: str) -> Path | None:
        """Return the path to which the snapshot's file ``name`` is restored, or None if it is not restored.

        The control file gets its temporary name, `withheld_control`.
        """
        if name in _NOT_RESTORED:
            return None
        if name == _CONTROL:
            return self.withheld_control
        first, _, rest = name.partition("/")
        if first == "pg_wal" and self.wal:
            return self.wal / rest
        if first == "pg_tblspc":
            oid, _, inner = rest.partition("/")
            if oid.isdigit() and int(oid) in self.tablespaces:
                return self.tablespaces[int(oid)] / inner
        return self.into / name

    def links(self) -> dict[Path, Path]:
        """Return the symbolic links that the data folder needs for its tablespaces and WAL, each with its target."""
        links = {self.into / "pg_tblspc" / str(oid): folder for oid, folder in self.tablespaces.items()}
        if self.wal:
            links[self.into / "pg_wal"] = self.wal
        return links

    def link(self) -> None:
        """Create the symbolic links to the folders of the tablespaces and the WAL, durably.

        A link that is right stays untouched, because a replay may be using it.
        """
        for link, folder in self.links().items():
            if link.is_symlink() and link.readlink() == folder:
                sync_folder(link.parent)
                continue
            if link.is_dir() and not link.is_symlink():  # of an earlier attempt without this link
                shutil.rmtree(link)
            link.unlink(missing_ok=True)
            link.parent.mkdir(mode=0o700, exist_ok=True)
            link.symlink_to(folder)
            sync_folder(link.parent)

    def roots(self) -> list[Path]:
        """Return all top folders of the database: the data folder, then those of its tablespaces and its WAL."""
        return [self.into, *self.links().values()]

    @property
    def withheld_control(self) -> Path:
        """Return the path that the control file has for as long as no server may start on the folder."""
        return self.into / f"{_CONTROL}.unfinished"

    def release(self) -> None:
        """Rename the control file to ``global/pg_control``, so that a server can start on the folder."""
        self.withheld_control.replace(self.into / _CONTROL)
        sync_folder(self.withheld_control.parent)

    def withhold(self) -> None:
        """Keep every server from starting on the folder, by renaming its control file.

        No server may be running on it. `release` reverses this.
        """
        if (self.into / _CONTROL).exists():
            (self.into / _CONTROL).replace(self.withheld_control)
            sync_folder(self.withheld_control.parent)

    def hand_over(self, owner: ServerAccount, *, done: Collection[Path] = ()) -> None:
        """Give the restored files to the user that runs PostgreSQL, if this process is root.

        ``done`` has the roots that this user owns already.
        """
        if os.geteuid() != 0:
            return
        for root in self.roots():
            if root in done:
                continue
            os.chown(root, owner.uid, owner.gid)
            # In the folder of a tablespace, only the PG_* folders belong to PostgreSQL.
            trees = root.glob("PG_*") if root in self.tablespaces.values() else [root]
            for tree in trees:
                chown_tree(tree, owner)

    def claim(self, marker: Marker, *, rebuild: bool = False) -> bool:
        """Take the folders for a recovery: check them, write ``marker`` as unfinished, and create missing ones.

        Returns True if the folders have files to continue from: those of an unfinished recovery, or of a rebuilt
        database. Afterwards no server can start on them until `release`.

        ``rebuild`` replaces the existing database, as if it were an unfinished recovery. The caller has checked that
        this is allowed and that no server runs on it. Raises Refused for any other content.
        """
        ours = self.check(rebuild=rebuild)
        with disk_errors(self.into):
            _make_folder(self.into)
            self.into.chmod(0o700)
            if not rebuild:  # in a rebuild, the existing database is changed only after the marker is written
                self.withhold()
            self._drop_unused(read_marker(self.into).claimed_folders() - set(self.roots()))
            self._create(marker)
            self.withhold()
        return ours

    def _drop_unused(self, folders: set[Path]) -> None:
        """Give up the folders that an earlier attempt has claimed, and that this one does not use.

        A folder in ``INTO-tablespaces`` is deleted. A folder that the user has named keeps its files, because it may
        have a new use.
        """
        pg_wal = self.into / "pg_wal"
        if pg_wal.is_symlink() and pg_wal.readlink() in folders:
            pg_wal.unlink()
        for folder in folders:
            if folder.parent == _sibling(self.into) and folder.is_dir():
                shutil.rmtree(folder)

    def _create(self, marker: Marker) -> None:
        """Write the marker of an unfinished recovery, and create the folders for the tablespaces and the WAL.

        The marker comes first, because it names the other folders.
        """
        spaces = [str(path) for path in self.tablespaces.values()]
        write_marker(self.into, replace(marker, finished=False, tablespaces=spaces, wal=str(self.wal or "")))
        for root in self.links().values():
            _make_folder(root)

    def check(self, *, rebuild: bool = False) -> bool:
        """Check that a recovery may take these folders, without writing anything.

        Returns True if they have files to continue from, as `claim` does. Raises BadInput or Refused for folders that
        are not usable.
        """
        claimed: set[Path] = set()
        if rebuild:
            claimed = set(self.roots())
        elif self._unfinished():
            claimed = {self.into, *read_marker(self.into).claimed_folders()}
        self.check_roots(claimed=claimed)
        return bool(claimed)

    def check_roots(self, *, claimed: set[Path]) -> None:
        """Check that the folders for the data, the tablespaces and the WAL are empty, separate and writable.

        Only the ``claimed`` folders may have files. Raises Refused for other content, and BadInput for an unsuitable
        place.
        """
        for root in self.roots():
            if root.exists() and not root.is_dir():
                raise Refused(f"{root} is not a folder", hint="name a new or an empty folder")
            found = next((each.name for each in _listed(root) if each.name != MARKER_DRAFT), None)
            if root not in claimed:
                if found is not None:
                    self._refuse_content(root, found)
                self._refuse_overlap(root)
            if root != self.into:
                self.require_lasting(root, "mount a volume there, or name one with --tablespace OID=DIR or --wal-dir")
            existing = existing_parent(root)
            if not job_may_write(existing):
                raise BadInput(f"{existing} cannot be written", hint="check its permissions, or name another folder")

    def _refuse_content(self, root: Path, found: str) -> NoReturn:
        """Raise Refused for a folder that has the file ``found``, with the hint that suits its content."""
        hint = "name a new folder inside it" if found == "lost+found" else "name a new or an empty folder"
        if root == self.into:
            if self.reusable:
                self._refuse_running_result()
            is_unstarted_recovery = read_marker(root).finished and (root / "backup_label").exists()
            if is_unstarted_recovery:
                hint = f"start this finished recovery with `{_start_command(root)}`, or {hint}"
            elif self.reusable and (root / "PG_VERSION").exists():
                hint += ", or replace this database with recover --reuse"
        oid = next((oid for oid, folder in self.tablespaces.items() if folder == root), None)
        if oid:
            hint += f" (recover --tablespace {oid}=DIR)"
        raise Refused(f"{root} is not empty, it contains {shown_path(found)}", hint=f"{hint}; it was not changed")

    def _refuse_overlap(self, root: Path) -> None:
        """Raise BadInput if ``root`` is named twice, or is inside another folder of the database."""
        roots = self.roots()
        is_inside_another = any(other != root and root.is_relative_to(other) for other in roots)
        if is_inside_another or roots.count(root) > 1:
            raise BadInput(
                f"{root} is named for two parts of the database",
                hint="give each tablespace and the WAL a folder of its own, outside the data folder",
            )

    def _refuse_running_result(self) -> None:
        """Raise Refused with a helpful message if the folder's recovery has finished, and its database is running.

        This tells a person who repeats a finished command that it has succeeded.
        """
        marker = read_marker(self.into)
        if not marker.finished_at or marker.files or not postmaster_of(self.into):
            return
        protect = "if it is not protected yet, `threefold up` or `threefold protect` comes next"
        raise Refused(
            f"{self.into} is not empty: its recovery has finished, and the database is running",
            hint=f"{'it is an isolated copy' if marker.isolated else protect}. To recover again, name a new "
            "folder, or stop this database and add --reuse; it was not changed",
        )

    def require_lasting(self, folder: Path, hint: str) -> None:
        """Refuse a ``folder`` whose files would be lost with this container, although the data folder is in a volume.

        Raises BadInput with ``hint``.
        """
        if ends_with_container(folder) and not ends_with_container(self.into):
            raise BadInput(f"{folder} is in no volume, so its files would be lost with this container", hint=hint)

    def space_needed(self, manifest: Manifest, wal_bytes: int) -> Mapping[Path, int]:
        """Return how many bytes a new recovery of this snapshot and its WAL writes into each of the `roots`."""
        wanted = dict.fromkeys(self.roots(), 0)
        wanted[self.wal or self.into] += wal_bytes
        for file in manifest.files:
            path = self.path(file.path)
            if path is not None:
                wanted[next(root for root in reversed(self.roots()) if path.is_relative_to(root))] += file.size
        return wanted

    def check_room(self, bytes_wanted: Mapping[Path, int]) -> None:
        """Raise BadInput unless each disk has room for the bytes that are still to be written to it, and a margin.

        ``bytes_wanted`` has these bytes for each folder. Folders on the same disk are added up.
        """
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
        """Decide whether the data folder has an unfinished recovery, which may be continued.

        Raises Refused if it has one, and a server is running on it.
        """
        if not read_marker(self.into).is_unfinished:
            return False
        refuse_running(self.into)
        return True


def _make_folder(folder: Path) -> None:
    """Create a private folder, and any missing parent folders.

    New parent folders are open to all users whatever the umask is, because PostgreSQL may run as another user.
    """
    for parent in reversed(folder.parents):
        if not parent.exists():
            parent.mkdir(exist_ok=True)
            parent.chmod(0o755)
    folder.mkdir(mode=0o700, exist_ok=True)


def _sibling(into: Path) -> Path:
    """Return the folder next to the data folder in which tablespaces are placed by default."""
    return into.with_name(f"{into.name}-tablespaces")


def existing_parent(path: Path) -> Path:
    """Return the path itself if it exists, or else its nearest parent that does."""
    return next(each for each in (path, *path.absolute().parents) if each.exists())


def _listed(folder: Path) -> Iterator[Path]:
    """Yield the entries of a folder, and none if it is absent. Raises BadInput if it is not readable."""
    try:
        if folder.exists():
            yield from folder.iterdir()
    except OSError as error:
        raise BadInput(f"cannot read {folder}: {error.strerror}", hint="check its permissions") from None


def refuse_running(data_dir: Path) -> None:
    """Raise Refused if a PostgreSQL server is running on the data folder."""
    if running := postmaster_of(data_dir):
        raise Refused(
            f"PostgreSQL is running in {data_dir}, process {running.pid}",
            hint=f"stop its service; without one, as after an interrupted recovery: kill -INT {running.pid}",
        )


def _start_command(folder: Path) -> str:
    """Spell the command that starts the folder's server. Debian and Red Hat do not have pg_ctl on the path."""
    program = "pg_ctl"
    with suppress(ThreefoldError):
        program = str(find_binaries(major_of(folder)).program(program))
    return as_owner(folder) + shlex.join([program, "start", "-D", str(folder)])
