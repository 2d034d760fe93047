"""`threefold crm links`: creates new links that enrol devices of existing users."""

from __future__ import annotations

from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold.settings.sections.sections import CrmSettings, load_crm
from threefold_crm.commands.crm.options import (
    LinksOptions,
)
from threefold_crm.edge.invitations import invite
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.wiring.database_wiring import database_of, primary_of

_SELECT_FIRST_USERS: Final = """
    SELECT DISTINCT ON (role) id, full_name, role FROM crm.users
    WHERE active AND deleted_at IS NULL AND role IN ('administrator', 'customer') ORDER BY role, id"""


async def links(given: LinksOptions) -> None:
    found = await _create_links(load_crm(given.config))
    if not found:
        raise NotFound("the CRM has no users yet", hint="threefold crm invite YOUR@ADDRESS")
    lines = [f"  {name}, {role}:\n    {link}" for role, (name, link) in found.items()]
    given.output.result(
        {
            "links": {role: link for role, (_, link) in found.items()},
            "people": {role: name for role, (name, _) in found.items()},
        },
        "\n".join(["Each link enrols one device, within three days:", *lines]),
    )


async def _create_links(settings: CrmSettings) -> dict[str, tuple[str, str]]:
    """Create the links. Returns the user's name and link by role."""
    found = {}
    async with (
        database_of(settings, SystemClock(), await primary_of(settings, sole=True)) as database,
        database.write(SYSTEM, "new links") as tx,
    ):
        users = await (await tx.connection.execute(_SELECT_FIRST_USERS)).fetchall()
        for user in users:
            invited = await invite(tx, user["id"])
            link = f"{settings.crm.public_url.rstrip('/')}/join#{invited.token}"
            found[str(user["role"])] = (str(user["full_name"]), link)
    return found
