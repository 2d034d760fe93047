"""Checks every request of `threefold plan serve`, and removes the secret from its path.

Before a request is admitted, the stores are read again, so a link that was replaced stops working within seconds. A
wrong link causes such a reading only rarely, because each costs money.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from threefold.features.plan.site import PlanSite
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.ui.web.secret_link import Denial, Exposure, check_origin, check_size, matches, split_link

_MAX_AGE_S: Final = 2.0
_MAX_AGE_FOR_WRONG_LINK_S: Final = 10.0
_WAIT_FOR_STORES_S: Final = 2.0
_WAIT_AT_START_S: Final = 10.0


async def deny(current_site: Callable[[], PlanSite], exposure: Exposure, request: Request) -> Response | None:
    """The routes find the site in ``request.state.site``, and the path with the secret in ``request.state.base``."""
    site, (secret, rest) = current_site(), split_link(request)
    denial = check_request(request, exposure) or await check_link(site, secret.lower())
    request.scope.update(path=f"/{rest.rstrip('/')}", state={"site": site, "base": f"/{secret.lower()}"})
    return denial.as_text() if denial else None


def check_request(request: Request, exposure: Exposure) -> Denial | None:
    """Check the host, the origin and the size of a request."""
    host_hint = "use 127.0.0.1 or localhost, or set [plan] public_url"
    return check_origin(request, exposure, "threefold plan serve", host_hint) or check_size(request)


async def refresh_for_page(site: PlanSite, max_age_s: float = _MAX_AGE_S) -> None:
    """Refresh the plan from the stores for a page. If they are slow, the page shows what was read before."""
    await site.refresh(max_age_s=max_age_s, wait_s=_WAIT_FOR_STORES_S if site.loaded else _WAIT_AT_START_S)


async def check_link(site: PlanSite, secret: str) -> Denial | None:
    """Check that ``secret`` is that of the current link."""
    await refresh_for_page(site, _MAX_AGE_S if matches(secret, site.link.secret) else _MAX_AGE_FOR_WRONG_LINK_S)
    if site.link.secret is None and len(site.answering) >= QUORUM:  # at the very first start
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_WAIT_AT_START_S):
                await site.link.ensure(site.plan.names)
    if site.link.secret is None and isinstance(site.store_problem, Damaged):
        return Denial(503, "the link cannot be read", "an administrator runs `threefold plan link --replace`")
    if site.link.secret is None:
        return Denial(503, "the stores have not answered yet", "reload the page in a moment")
    if not matches(secret, site.link.secret):
        return Denial(403, "the link is wrong, or was replaced", "an administrator gets it with `threefold plan link`")
    return None
