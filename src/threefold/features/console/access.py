"""Checks every request of the console, and removes the secret from its path. A viewer can only GET."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import FileResponse, Response

from threefold.features.console.links import Links, Role
from threefold.kernel.errors import ThreefoldError
from threefold.ui.web.access import Denial, Exposure, check_origin, check_size, split_link

ASSETS: Final = Path(__file__).parent / "static"
_WITHOUT_LINK: Final = {"/": ("enter.html", 403), "/enter.js": ("enter.js", 200)}  # the CRM's bell links to "/"
_HOST_HINT = "use 127.0.0.1 or localhost, or set [console] public_url; a proxy must pass the Host header on"


async def deny(links: Links, exposure: Exposure, request: Request) -> Response | None:
    """The routes find the role in ``request.state.role``, and the path with the secret in ``request.state.root``."""
    denial = check_origin(request, exposure, "threefold console", _HOST_HINT) or check_size(request)
    if denial is None and (public := _WITHOUT_LINK.get(request.scope["path"])):
        return FileResponse(ASSETS / public[0], public[1])
    denial = denial or _check_link(links, request)
    return denial.as_text() if denial else None


def _check_link(links: Links, request: Request) -> Denial | None:
    secret, rest = split_link(request)
    try:
        role = links.role_of(secret)
    except ThreefoldError:
        return Denial(503, "the console cannot read its links", "on its host, run `threefold console --link`")
    if role is None:
        return Denial(
            403, "the link is wrong, or was replaced", "on its host, `threefold console --link` prints the link"
        )
    if role is not Role.OPERATOR and request.method not in {"GET", "HEAD"}:
        return Denial(403, "the viewer's link changes nothing", "open the operator's link")
    request.scope.update(path=f"/{rest.rstrip('/')}", state={"role": role, "root": f"/{secret}"})
    return None
