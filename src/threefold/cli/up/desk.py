"""Invites the first administrator of an emergency desk, and says in the report of `threefold up` how to use it."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.health.status.outside_watch import has_connected_site
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import up_is_service
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.settings.home import Home


async def invite_administrator(stack: Stack, output: Output) -> dict[str, Any]:
    """Create a link until an administrator has a device. Returns it as `threefold crm links` would."""
    address = stack.home.settings.desk.administrator
    if address is None or up_is_service():  # the link would stay in the journal
        return {}
    try:
        invited = await stack.run("crm invite", address)
    except Refused:
        return {}
    except ThreefoldError as error:  # the desk works without it
        output.warn(f"cannot invite {address}: {error.message}")
        return {}
    return {"links": {"administrator": invited["link"]}, "people": {"administrator": address}}


def desk_lines(home: Home, url: str, people: dict[str, Any]) -> list[str]:
    """Say where the desk is, how to sign in, and how to connect the site unless that is done."""
    lines = [f"The emergency desk is at [bold]{escape(url)}[/]."]
    if people:
        lines += ["Open this link within three days, to enrol your device:", f"  {people['links']['administrator']}"]
    else:
        config = escape(shlex.quote(str(home.config)))
        lines += ["To enrol another device:", f"  threefold crm invite YOUR@ADDRESS --again --config {config}"]
    if not has_connected_site(home.settings):
        kind, _, name = str(home.settings.desk.key).partition(":")
        place = home.settings.path(Path(name)) if kind == "file" else f"the variable {name}"
        lines += ["Then connect the site.", f"Run at the site: threefold desk connect {escape(url)} --admin postgres"]
        lines += [f"It asks for the key in {escape(str(place))}"]
    return lines
