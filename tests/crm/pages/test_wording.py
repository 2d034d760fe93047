"""Pages and messages have one word for an issue and show its number. One page is named Board."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import psycopg
from jinja2 import nodes

import threefold_crm
from tests.support.crm.database import crm, customer
from tests.support.crm.statements import World, world
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.pages.navigation import menu_of
from threefold_crm.pages.rendering import ENVIRONMENT
from threefold_crm.sql.migrate import crm_set, migrate

SOURCES = Path(threefold_crm.__file__).parent
OTHER_WORD = re.compile(r"(?<![\w/.={#'-])(quer(y|ies)|cases?|tickets?|requests?)(?![\w/=-]|\.\w)", re.IGNORECASE)
OTHER_MEANING = re.compile(
    r"(their|on|POST|Too many|carries out the) requests?|request (body|less|to move calls|is saved)|in each case"
)
SQL = re.compile(r"\b(SELECT|UPDATE|CASE|WHERE)\b")
NEED_EDGE = ("/intake", "/admin/read-only", "/admin/take-back")
ADA = Actor(UserRole.ADMINISTRATOR, user=uuid4(), device=uuid4(), name="Ada")


def visible(html: str) -> str:
    labels = re.findall(r'\s(?:title|aria-label|placeholder|data-label|data-outbox-what)="([^"]*)"', html)
    return " | ".join([re.sub(r"<[^>]*>", " ", re.sub(r"<code>.*?</code>", "", html)), *labels])


def other_words(text: str, place: str) -> list[str]:
    """An import names the records of the other program as that program does."""
    text = OTHER_MEANING.sub("", re.sub(r"(?i)tickets?", "", text) if "import" in place else text)
    return [f"{place}: {text[max(0, each.start() - 30) : each.end() + 30]}" for each in OTHER_WORD.finditer(text)]


def texts(path: Path) -> Iterator[str]:
    """The texts of a template or module, also those of rare states and errors."""
    if path.suffix == ".html":
        template = ENVIRONMENT.parse(path.read_text())
        yield visible(" ".join(each.data for each in template.find_all(nodes.TemplateData)))
        values = [each.value for each in template.find_all(nodes.Const)]
    else:
        module = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {each.value for each in module if isinstance(each, ast.Expr)}
        values = [each.value for each in module if isinstance(each, ast.Constant) and each not in docstrings]
    for value in values:
        if isinstance(value, str) and (" " in value or value.istitle()) and not SQL.search(value):
            yield value


def test_templates_and_messages_say_issue() -> None:
    folders = ("pages", "cases", "clocks", "datalog", "model", "notifications", "records", "readiness", "mail_out")
    paths = [path for folder in folders for path in (SOURCES / folder).rglob("*") if path.suffix in (".py", ".html")]
    found = [(path.name, text) for path in paths for text in texts(path)]
    wrong = [word for name, text in found for word in other_words(text, name)]
    assert not wrong, "\n".join(wrong)
    assert [path.name for path in paths if re.search(r"\b(kind|of|case)\.one\b(?!}_id)", path.read_text())] == []
    assert {name for name, text in found if re.search(r"\bBoard\b", text)} == {"board.html", "navigation.py"}


async def test_pages_say_issue_and_show_the_number() -> None:
    async with crm() as env:
        with psycopg.connect(env.pg.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        await env.create("users", id=ADA.user, full_name="Ada", email="ada@example.com", role="administrator")
        await env.pg.sql("SELECT setval('crm.issue_numbers', 1233)")
        contact = (await env.contact())["id"]
        values = {"subject": "Printer", "contact_id": contact, "assignee_id": ADA.user}
        issues = {"queries": await env.create("queries", **values)}
        issues["requests"] = await env.create("requests", **values, kind="repair")
        async with world(env.database, ADA) as staff, world(env.database, customer(contact)) as portal:

            async def read(path: str, pages: World = staff) -> str:
                text = visible((await pages.ask("GET", path)).body.decode())
                assert other_words(text, path) == []
                return text

            menu = [item.href for item in menu_of(ADA, "/").items if item.href not in NEED_EDGE]
            for path in (
                *menu,
                f"/numbers?week={issues['queries']['created_at'].date()}",
                "/admin/audit/changes",
                "/records/policies/new",
                "/records/interactions/new",
            ):
                await read(path)
            for (kind, issue), number in zip(issues.items(), ("#1234", "#1235"), strict=True):
                record = f"/records/{kind}/{issue['id']}"
                for path in (
                    *("/queue?show=all", "/queue?show=all&only=unread", f"/board?kind={kind}", "/notifications"),
                    *(f"/records/{kind}", record, f"{record}/edit", f"/records/contacts/{contact}", f"/pick/{kind}"),
                    *("/search?q=printer", f"/call/callers/{contact}/issues"),
                ):
                    assert number in await read(path), path
                for path in ("/", f"/cases/{kind}/{issue['id']}"):
                    assert number in await read(path, portal), path
                await read(f"/records/{kind}/new")
                await env.delete(kind, issue["id"])
                assert number in await read(f"/bin?kind={kind}")
