"""One request to the console: its role and system, and how it is answered with a page."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from threefold.features.console.access_links import ConsoleRole
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.console_words import TERMS
from threefold.features.console.shown_systems import ShownSystem
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.hints import Shell, as_typed, spelled
from threefold.kernel.output.user_shell import any_shell
from threefold.kernel.output.words import duration, size
from threefold.ui.web import assets
from threefold.ui.web.undo.job_view import message_parts

SYSTEM: Final = "/s/{system}"
TEMPLATES: Final = assets.environment(
    Path(__file__).parent / "templates",
    duration=duration,
    size=size,
    message_parts=message_parts,
    as_typed=as_typed,
    spelled=spelled,
)
TEMPLATES.globals["shell"] = Shell()


@dataclass(frozen=True, slots=True)
class Visit:
    request: Request

    @property
    def console(self) -> RunningConsole:
        console: RunningConsole = self.request.app.state.console
        return console

    @property
    def is_operator(self) -> bool:
        return self.request.state.role is ConsoleRole.OPERATOR

    @property
    def root(self) -> str:
        """The path of the link, with its secret."""
        return str(self.request.state.root)

    @property
    def system_name(self) -> str:
        """Return the name of the system in the request's path, or "" on a page that belongs to no system."""
        return str(self.request.path_params.get("system", ""))

    @property
    def system(self) -> ShownSystem:
        """Return the system that the request's path names. Raises NotFound."""
        return self.console.systems.named(self.system_name)

    @property
    def base(self) -> str:
        """The path of the system's overview."""
        return self.base_of(self.system_name)

    @property
    def author(self) -> str:
        """Describe the visitor for the audit trail, by role and address: a link names no person."""
        client = self.request.client
        return f"{self.request.state.role} at {client.host if client else 'an unknown address'} (console)"

    def base_of(self, name: str) -> str:
        return f"{self.root}/s/{quote(name, safe='', errors='replace')}"

    def require_operator(self) -> None:
        """Check that the visitor has the operator's link. Raises Refused.

        A GET that starts work, or returns the application's data, must call this.
        """
        if not self.is_operator:
            raise Refused("this page needs the operator's link", hint="`threefold console --link` prints it")

    async def fields(self) -> dict[str, str]:
        """The form of a POST, else the query."""
        if self.request.method != "POST":
            return dict(self.request.query_params)
        return dict(parse_qsl((await self.request.body()).decode(errors="replace")))

    def page(self, template: str, status: int = 200, /, **context: Any) -> Response:
        html = TEMPLATES.get_template(template).render(context, visit=self, terms=TERMS, shell=self._shell())
        return HTMLResponse(html.encode(errors="replace"), status)

    def _shell(self) -> Shell:
        """Describe the shell in which the visitor types the commands that a system's page shows."""
        try:
            return any_shell(self.system.config) if self.system_name else Shell()
        except ThreefoldError:  # the page that says that the system is unknown
            return Shell()

    def redirect(self, path: str) -> Response:
        """Send the browser to ``path`` below the system's overview."""
        return RedirectResponse(self.base + path, 303)


def route(path: str, handler: Callable[[Visit], Awaitable[Response]], method: str = "GET") -> Route:
    """A ThreefoldError of the handler is shown as a page. The paths of a system begin with `SYSTEM`."""

    async def endpoint(request: Request) -> Response:
        return await handler(Visit(request))

    return Route(path, endpoint, methods=[method])
