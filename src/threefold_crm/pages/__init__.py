"""The CRM's web pages: rendered on the server, with htmx and a few small scripts.

Each module holds the routes of one area. A route builds a template context and renders a template. A page and its
parts use the same route and the same context; htmx requests a part by the name of its block (rendering.py). Changes go
through `RequestContext.write`, as in the API.
"""

from threefold_crm.pages.assembly import problem_page, router, shell_page
from threefold_crm.pages.rendering import STATIC

__all__ = ["STATIC", "problem_page", "router", "shell_page"]
