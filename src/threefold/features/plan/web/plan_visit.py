"""One request to the plan's pages, and how it is answered. The server that received it provides the frame.

The telephone numbers in a text become links that a telephone dials.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote

from jinja2.environment import TemplateModule
from markupsafe import Markup, escape
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from threefold.features.plan import call_rules
from threefold.features.plan.plan_overview import Overview, ago, moment
from threefold.features.plan.site import PlanSite
from threefold.features.plan.web import forms
from threefold.kernel.errors import BadInput, NotFound, ThreefoldError
from threefold.ui.web import assets

_NUMBER: Final = re.compile(
    r"(?<![\w@.+])(\+?\(?\d[\d ()./\u00a0\u2011\u2013-]{1,30}\d)(?: ?(?:x|ext\.?) ?(\d{1,6}))?(?![\w@])"
)
_MIN_DIGITS: Final = 3

STYLES: Final = Path(__file__).parent / "static"


def with_phone_links(text: str) -> Markup:
    """The text as HTML, with a link for each number."""
    parts, end = [], 0
    for match in _NUMBER.finditer(text):
        written = match[1].replace("(0)", "") if match[1].startswith(("+", "00")) else match[1]
        number = re.sub(r"[^\d+]", "", written)
        if len(number) >= _MIN_DIGITS:
            target = number + (f";ext={match[2]}" if match[2] else "")
            parts += [escape(text[end : match.start()]), Markup('<a href="tel:{}">{}</a>').format(target, match[0])]
            end = match.end()
    return Markup().join([*parts, escape(text[end:])])


TEMPLATES: Final = assets.environment(
    Path(__file__).parent / "templates", moment=moment, ago=ago, phones=with_phone_links
)
TEMPLATES.globals.update(
    limits=forms,
    centres=call_rules.CENTRES,
    describe=call_rules.describe,
)
_AUTHOR_COOKIE: Final = "threefold_plan_author"
_AUTHOR_KEPT_S: Final = 365 * 86400


@dataclass(frozen=True, slots=True)
class PlanVisit:
    """One request for a page of the plan, with the means to answer it.

    ``base`` is the path of the plan's page. ``shows_forms`` is False for a reader whose POST the server refuses.
    ``frame`` makes the response from the status and the content, which is HTML with an attribute ``title``.
    """

    request: Request
    site: PlanSite
    base: str
    frame: Callable[[int, TemplateModule], Response]
    shows_forms: bool = True

    async def fields(self) -> dict[str, str]:
        return dict(parse_qsl((await self.request.body()).decode(errors="replace")))

    def page(
        self,
        name: str,
        overview: Overview,
        error: ThreefoldError | None = None,
        sent: forms.Fields | None = None,
        **context: Any,
    ) -> Response:
        """Render the template ``name`` as the response, with the HTTP status that fits ``error``.

        ``sent`` holds the fields of a form that was refused. They are shown again, with the same token.
        """
        fields = {"author": unquote(self.request.cookies.get(_AUTHOR_COOKIE, "")), **(sent or {})}
        fields["form"] = fields.get("form") or self.site.deps.clock.new_id()
        context.update(base=self.base, shows_forms=self.shows_forms, page=name, overview=overview, error=error)
        content = TEMPLATES.get_template(f"{name}.html").make_module({**context, "fields": fields})
        return self.frame(_status_of(error), content)

    def redirect(self, path: str, author: str) -> Response:
        response = RedirectResponse(self.base + path, 303)
        response.set_cookie(_AUTHOR_COOKIE, quote(author), _AUTHOR_KEPT_S, httponly=True, samesite="lax")
        return response


def _status_of(error: ThreefoldError | None) -> int:
    if error is None:
        return 200
    return 422 if isinstance(error, BadInput) else 404 if isinstance(error, NotFound) else 503
