"""The console's two credentials: the secrets of the operator's link and of the viewer's link.

They are in a file of the console's folder, so a link stays valid after a restart, and needs no store. The file is read
for each request, so a replaced link stops working immediately.
"""

from __future__ import annotations

import os
import re
import secrets
from enum import StrEnum
from pathlib import Path
from typing import Final

from threefold.kernel.disk import secret_file
from threefold.kernel.errors import Damaged, Refused
from threefold.ui.web.access import matches

_SECRET: Final = re.compile(r"[0-9a-f]{32}")


class Role(StrEnum):
    OPERATOR = "operator"
    VIEWER = "viewer"


class Links:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def secret(self, role: Role) -> str:
        """Creates a missing one. Raises BadInput, Refused, Damaged."""
        if not os.path.lexists(self._file(role)):
            try:
                secret_file.write_new(self._file(role), _new_secret())
                self._give_to_owner(role)
            except Refused:  # another process has just created it
                pass
        text = secret_file.read(self._file(role)).decode(errors="replace").strip()
        if not _SECRET.fullmatch(text):
            raise Damaged(f"{self._file(role)} has no valid secret", hint=f"threefold console --replace-link {role}")
        return text

    def replace(self, role: Role) -> None:
        secret_file.replace(self._file(role), _new_secret())
        self._give_to_owner(role)

    def role_of(self, given: str) -> Role | None:
        return next((role for role in Role if matches(given, self.secret(role))), None)

    def _file(self, role: Role) -> Path:
        return self._folder / f"{role}.secret"

    def _give_to_owner(self, role: Role) -> None:
        """root may print the links of a service that has another user."""
        owner = self._folder.stat()
        if os.geteuid() == 0:
            os.chown(self._file(role), owner.st_uid, owner.st_gid, follow_symlinks=False)


def _new_secret() -> str:
    return f"{secrets.token_hex(16)}\n"
