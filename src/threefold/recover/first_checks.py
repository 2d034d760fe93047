"""Checks a recovery's folder, user and addresses before it reads from the stores."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from threefold.kernel.errors import BadInput
from threefold.postgres.binaries import Account, account
from threefold.recover.addresses import check_addresses
from threefold.recover.destination import Destination, existing_parent


def check_first(into: Path, listening: Mapping[str, str] | None, run_as: str | None = None) -> None:
    """Check them. ``listening``: port and addresses of the server to start, if any. Raises BadInput, Refused."""
    Destination(into.absolute(), {}).check()
    if listening is None:
        return
    user = account(run_as)
    if closed := _inaccessible_parent(user, into):
        raise BadInput(
            f"the user {user.name}, which runs PostgreSQL, has no access to {closed}",
            hint=f"name another folder with --into, or allow access: chmod o+x {closed}",
        )
    check_addresses(listening, user)


def _inaccessible_parent(user: Account, into: Path) -> Path | None:
    """As root: the first parent folder of ``into`` that ``user`` cannot traverse."""
    if os.geteuid() != 0:
        return None
    above = existing_parent(into.absolute().parent).resolve()
    for folder in reversed((above, *above.parents)):
        found = folder.stat()
        bit = 0o100 if found.st_uid == user.uid else 0o010 if found.st_gid == user.gid else 0o001
        if not found.st_mode & bit:
            return folder
    return None
