"""What `threefold up` does before its first login with a folder of `init --from-stores` (successor.py)."""

from __future__ import annotations

import shlex
from contextlib import suppress

from psycopg.conninfo import make_conninfo

from threefold.host.init.from_stores.successor import ROLE_PASSWORD, change_dsn, follows_attack, is_recovered
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary, RoleAccess
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.protect.components import primary_of
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.settings.home import REPLICATION_USER, Home, admin_option

_OTHER_ROLES = (REPLICATION_USER, f"{REPLICATION_USER}_dr")


async def first_login(
    home: Home, primary: ExistingPrimary, access: RoleAccess, administrator: Administrator | None
) -> tuple[Home, ExistingPrimary]:
    """Give the role the folder's password, or choose another role. Returns the folder and the primary to go on with.

    Raises Refused if another DRaaS server protects the primary, or if the password needs an administrator.
    """
    folder = shlex.quote(str(home.folder))
    if not is_recovered(home.settings) and APPLICATION_NAME in await _standbys(primary, access, administrator):
        raise Refused(
            "Threefold already protects the database of [system] dsn, so its site is alive; nothing was changed",
            hint="this folder can list, recover a copy and run drills. To take its place, stop Threefold "
            "there first; if its machine has just failed, try again in a minute",
        )
    if administrator is None:
        if access.error is None:
            return home, primary
        raise Refused(
            f"the role {primary.role} cannot log in: its password is not in the stores ({access.error.message})",
            hint=f"to set a new one: threefold up {folder} {admin_option(home.folder)}",
        )
    # A login that needs no password, such as by `trust`, leaves a stolen one valid.
    if access.error is None and not follows_attack(home.settings):
        return home, primary
    for role in dict.fromkeys((primary.role, *_OTHER_ROLES)):
        if await administrator.renew_password(ExistingPrimary(make_conninfo(primary.dsn, user=role))):
            if role == primary.role:
                return home, primary
            change_dsn(home.config, "system", make_conninfo(home.settings.system.dsn, user=role))
            home = Home.at(home.folder)
            return home, ExistingPrimary(primary_of(home.settings).dsn)
    raise Refused(
        f"the role {primary.role} keeps its password, because others use it",
        hint=f"give that password in {ROLE_PASSWORD}, or on a terminal without --admin: threefold up {folder}",
    )


async def _standbys(
    primary: ExistingPrimary, access: RoleAccess, administrator: Administrator | None
) -> frozenset[str]:
    if administrator is not None:
        return await administrator.streaming_standbys(primary)
    with suppress(ThreefoldError):
        if access.rights is not None:
            return (await primary.commits()).confirming
    return frozenset()
