"""Records the folders above a set, and creates those that a new machine lacks as they were.

An application often writes beside its set: Odoo keeps `sessions` next to `filestore`. A private folder above a set may
also be all that protects it. Each folder is described by a `Version` with an absolute path.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from pathlib import Path

from threefold.protect.files.restoring.restore_result import Restored
from threefold.protect.files.restoring.target_attributes import AttributeWriter, OwnerMapping, TargetAttributes
from threefold.protect.files.restoring.target_disk import Folders, opened_parent
from threefold.protect.files.sources import xattrs
from threefold.protect.files.sources.file_source import FileSource, Stat
from threefold.protect.files.sources.folder_source import FolderSource, with_names
from threefold.storage.files.extended_attributes import ACLS
from threefold.storage.files.file_version import Flag, Kind, Version, shown


def read_parents(source: FileSource) -> tuple[Version, ...]:
    """Describe the folders above a set, both along its configured path and along its real one. Blocks.

    Returns nothing for a bucket, and while the set is absent: the folders may then be those below an unmounted volume.
    """
    if not isinstance(source, FolderSource):
        return ()
    try:
        real = Path(os.path.realpath(source.root, strict=True))
        folders = {*source.root.absolute().parents, *real.parents} - {Path("/")}
        return tuple(map(_described, sorted(folders)))
    except OSError:
        return ()


def _described(folder: Path) -> Version:
    """Read a folder's owner, mode and ACLs. Its time is left out, because each change would cost a journal entry."""
    found = folder.stat()
    extended = xattrs.read(os.path.realpath(bytes(folder)))
    acls: dict[bytes, bytes] = {name: extended[name] for name in ACLS if name in extended}
    named = with_names(Stat(Kind.FOLDER, stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid), iter(()), acls)
    version = Version(bytes(folder), named.user, named.group, b"", *named.stat)
    return version._replace(flags=Flag.ATTRIBUTES_READ, attributes=named.attributes)


def is_recorded(folder: Path, recorded: Sequence[Version]) -> bool:
    """Decide whether the former owner and mode of a folder are known."""
    return _former(folder, recorded) is not None


def create_parents(target: Path, recorded: Sequence[Version], owners: OwnerMapping) -> None:
    """Create the missing folders above a restore's target. Existing ones stay as they are. Raises OSError."""
    for folder in reversed(target.parents):
        if not folder.exists():
            former = _former(folder, recorded)
            _create(folder, owners.attributes(former) if former else _inherited(folder))


def guessed_parent_notes(target: Path) -> list[str]:
    """Return what the user has to check after the target's parent was created without a record."""
    try:
        own, above = target.stat(), target.parent.stat()
    except OSError:
        return []
    missing = f"{shown(bytes(target.parent))} was missing"
    if own.st_mode & stat.S_IROTH:
        return [f"{missing}, and is now open to all users: if it was private or the application's, set owner and mode"]
    if own.st_uid not in {0, above.st_uid}:
        return [f"{missing}, and its former owner is unknown: if the application writes there, use chown"]
    return []


def _former(folder: Path, recorded: Sequence[Version]) -> Version | None:
    """Find the record of a folder, also if this machine has a link on the way to it."""
    real = os.path.realpath(bytes(folder))
    return next((each for each in recorded if os.path.realpath(each.path) == real), None)


def _inherited(folder: Path) -> TargetAttributes:
    """Choose the attributes of a folder without a record, as for a set that an earlier release has stored.

    It gets the owner of the folder above it, who could replace it anyway. All users may enter it, because the target
    has its own owner.
    """
    above = folder.parent.stat()
    return TargetAttributes(0o755, above.st_uid, above.st_gid, 0)


def _create(folder: Path, wanted: TargetAttributes) -> None:
    """Create one folder with the wanted attributes, as far as this user may set them."""
    name = os.fsencode(folder.name)
    with opened_parent(folder) as above, Folders(above) as folders:
        try:
            os.mkdir(name, 0o700, dir_fd=above)
        except FileExistsError:  # another restore was faster
            return
        descriptor = folders.open(name)
        if os.geteuid() != 0:  # only root can restore into a read-only folder
            wanted = wanted._replace(mode=wanted.mode | stat.S_IRWXU)
        wanted = wanted._replace(mtime_ns=os.fstat(descriptor).st_mtime_ns)
        AttributeWriter(Restored()).apply(descriptor, wanted, None)
