"""What the plan's pages share. A change is written first, and then its tab is read and rendered again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from fastapi import Request, Response

from threefold_crm.pages.rendering import render
from threefold_crm.readiness.plan import contents, history, parts, placeholders
from threefold_crm.readiness.plan.parts import SCENARIOS
from threefold_crm.request_context import RequestContext, Tx, no_content

_HISTORY_PAGE_SIZE: Final = 50
_COMMON: Final = {
    "SCENARIOS": SCENARIOS,
    "CHANNELS": parts.CHANNELS,
    "PLACEHOLDERS": placeholders.PLACEHOLDERS,
    "span": parts.span,
    "agreement_state": contents.agreement_state,
    "example": lambda text: placeholders.fill(text, placeholders.EXAMPLES),
}


def render_tab(request: Request, template: str, context: Mapping[str, Any], *, status: int = 200) -> Response:
    """The whole page; for htmx, whose target is the element `tab`, only that block."""
    return render(request, f"readiness/{template}", {**_COMMON, **context}, status=status)


async def change(ctx: RequestContext, action: Callable[[Tx], Awaitable[object]]) -> None:
    """Run a change that has no reply of its own. Returns after the commit."""
    await ctx.write(no_content(action))


async def history_tab(request: Request, ctx: RequestContext, page: int = 1) -> Response:
    async with ctx.read() as connection:
        rows = await history.changes(connection, offset=(page - 1) * _HISTORY_PAGE_SIZE, limit=_HISTORY_PAGE_SIZE + 1)
    context = {"rows": rows[:_HISTORY_PAGE_SIZE], "page": page, "more": len(rows) > _HISTORY_PAGE_SIZE}
    return render_tab(request, "plan_history.html", context)
