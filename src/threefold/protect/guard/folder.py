"""The guard's folder, which has what it must know at a restart without the stores.

    {system}.lock        locked by the running guard, with its process id; its time shows that the guard works
    {system}.standing    what the stores last said (knowledge.py); the DRaaS server writes it too
    {system}.role        "copy" or "replaced", if the DRaaS server last judged the primary so, with its site
    {system}.retired     exists after `threefold down --retire`, for as long as the primary is replaced
    {system}.periods     the periods whose end the stores do not have yet
    {system}.going-on    work goes on until the protection is back; "asked" in it: by `threefold guard --now`
    {system}.log         the log of a guard that was started in the background
    failed-*.json        the errors of servers that have failed (protect/reports/start_marks.py)
    .spare/              room for these files on a full disk (kernel/disk/spare_files.py)

Without the folder, a guard acts only after it has read the stores once.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal

from threefold.kernel.disk.spare_files import SpareFiles
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.production.standing import ProductionRole
from threefold.protect.production.succession import Succession, succession_from

DETACHED: Final = "THREEFOLD_GUARD_DETACHED"  # in the environment of a guard that no supervisor has started
# A running guard renews the decision to go on. One that is older than this was made about another outage.
_GOING_ON_EXPIRY_S: Final = 900.0

GoingOn = Literal["", "limit", "asked"]


@dataclass(frozen=True, slots=True)
class Period:
    """A time in which the guard was connected as a standby without interruption.

    ``key`` names its declaration in the stores (quorum/degraded.py). ``at`` is its beginning, and ``cause`` says which
    standby failed.
    """

    key: str
    at: str
    cause: str


class GuardFolder:
    """Reads and writes the guard's state files for one system.

    A file that cannot be read counts as absent. Writing raises OSError.
    """

    def __init__(self, folder: Path, system: str, dsn: str = "") -> None:
        """Derive the paths of the guard's files for ``system`` in ``folder``, without touching the disk.

        With ``dsn``, the value of [system] dsn, a role that was saved under another value does not count.
        """
        self._dsn = dsn
        self.path = folder
        self._spares = SpareFiles(folder)
        self.lock, self.log = folder / f"{system}.lock", folder / f"{system}.log"
        self._knowledge, self._periods = folder / f"{system}.standing", folder / f"{system}.periods"
        self._going_on = folder / f"{system}.going-on"
        self.role_file = folder / f"{system}.role"
        self._retired = folder / f"{system}.retired"
        self._version = folder / f"{system}.version"

    def create(self) -> None:
        """Create the guard's folder if it is missing.

        A folder that root creates belongs to the owner of its parent, who may run the next guard.
        """
        if not self.path.is_dir():
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            hand_over(self.path)

    def knowledge(self) -> Knowledge | None:
        """Return what the stores last said about the limit and the active primary, or None if nothing is saved."""
        return knowledge_from(record) if isinstance(record := _read(self._knowledge), dict) else None

    def learn(self, news: Knowledge) -> Knowledge:
        """Merge ``news`` from the stores into the saved knowledge, save the result, and return it."""
        before = self.knowledge()
        known = (before or Knowledge()).updated(news)
        if known != before:
            self._write(self._knowledge, asdict(known))
        return known

    def keep_version(self, pid: int, version: str) -> None:
        """Save the version of the guard that has just started."""
        self._write(self._version, {"pid": pid, "version": version})

    def has_version(self, pid: int, version: str) -> bool:
        """Return whether the guard with this process id has saved this version. Earlier releases save none."""
        return bool(_read(self._version) == {"pid": pid, "version": version})

    def role(self) -> ProductionRole | None:
        """Return whether the primary was last judged to be a copy or replaced, for times when it does not answer."""
        saved = self._saved_role().get("role")
        return next((each for each in ProductionRole if each == saved), None)

    def site_of_copy(self) -> tuple[str, int] | None:
        """Return the site and the switch that were active when the primary was judged a copy, or None if it is none."""
        saved = self._saved_role()
        return (saved["site"], saved["switch"]) if saved.get("role") == ProductionRole.COPY else None

    def copy_id(self) -> str:
        """Return the id that tells this copy from others of the same image, or "" if the primary is no copy."""
        saved = self._saved_role()
        return str(saved.get("id", "")) if saved.get("role") == ProductionRole.COPY else ""

    def successor(self) -> Succession | None:
        """Return the succession by which the primary was last judged to be replaced, or None if there is none."""
        record = self._saved_role().get("by")
        return succession_from(record) if record else None

    def keep_role(
        self, role: ProductionRole | None, site: str, switch: int, new_id: str, by: Succession | None = None
    ) -> None:
        """Save the role of a primary that is a copy or replaced, with a random id. None deletes the saved role."""
        if role is not ProductionRole.REPLACED:
            self.set_retired(is_retired=False)
        if role is None:
            self._spares.remove(self.role_file)
        elif (role, by) != (self.role(), self.successor()):
            record = {"role": role, "site": site, "switch": switch, "dsn": self._dsn, "id": new_id}
            self._write(self.role_file, record | {"by": by and asdict(by)})

    def is_retired(self) -> bool:
        """Return whether `threefold down --retire` has retired the replaced primary."""
        return self.role() is ProductionRole.REPLACED and _read(self._retired) is not None

    def set_retired(self, *, is_retired: bool) -> None:
        """Save that the primary is retired, or delete that note."""
        if is_retired:
            self._write(self._retired, "retired")
        else:
            self._spares.remove(self._retired)

    def _saved_role(self) -> dict[str, Any]:
        """Return the record of `keep_role`, which is empty for production."""
        record = _read(self.role_file)
        return record if isinstance(record, dict) and self._dsn in {"", record.get("dsn")} else {}

    def periods(self) -> list[Period]:
        """Return the saved unprotected periods whose end the stores do not have yet."""
        with suppress(TypeError):
            return [Period(**each) for each in _read(self._periods) or ()]
        return []

    def keep_periods(self, periods: Sequence[Period]) -> None:
        """Save these unprotected periods in place of the earlier list, so that a restarted guard can end them."""
        self._write(self._periods, [asdict(each) for each in periods])

    def going_on(self, now: datetime) -> GoingOn:
        """Return why work goes on without protection: "limit" after max_wait, "asked" on request, or "" if it does not.

        A decision that no guard has renewed for 15 minutes has expired.
        """
        with suppress(OSError):
            if now.timestamp() - self._going_on.stat().st_mtime < _GOING_ON_EXPIRY_S:
                return "asked" if _read(self._going_on) == "asked" else "limit"
        return ""

    def set_going_on(self, why: GoingOn) -> None:
        """Save why work goes on without protection, or delete that decision if ``why`` is empty."""
        if why:
            self._write(self._going_on, why)
        else:
            self._spares.remove(self._going_on)

    def show_life(self, *, going_on: bool) -> None:
        """Touch the lock file, to show other processes that the guard works.

        With ``going_on``, also renew the decision to go on without protection, so that it does not expire.
        """
        for path in (self.lock, self._going_on) if going_on else (self.lock,):
            with suppress(OSError):
                os.utime(path)

    def _write(self, path: Path, record: object) -> None:
        """Replace a state file atomically with ``record`` as JSON. Root gives the file to the folder's owner."""
        self.create()
        self._spares.replace(path, json.dumps(record))


def knowledge_from(record: dict[str, Any]) -> Knowledge:
    """Build a `Knowledge` from its JSON record, and ignore fields of later versions."""
    known = {each.name: record[each.name] for each in fields(Knowledge) if each.name in record}
    known |= {name: tuple(map(succession_from, record.get(name, ()))) for name in ("chain", "heard")}
    known["stores"] = tuple(record.get("stores", ()))
    return Knowledge(**known)


def hand_over(path: Path) -> None:
    """Give a file that root has created to the owner of its folder."""
    if os.geteuid() == 0:
        with suppress(OSError):
            owner = path.parent.stat()
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _read(path: Path) -> Any:
    """Return the JSON content of a state file, or None if the file is missing, unreadable or invalid."""
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError):
        return None
