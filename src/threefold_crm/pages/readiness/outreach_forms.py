"""Reads the forms of the outreach tab: the scope, and a new message."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Final
from uuid import UUID

from starlette.datastructures import FormData

from threefold_crm.model.errors import Invalid, InvalidValue
from threefold_crm.model.written_numbers import read_whole
from threefold_crm.model.written_values import read_country, visible
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.readiness.outreach import messages, texts
from threefold_crm.readiness.outreach.audience import Scope
from threefold_crm.readiness.outreach.messages import Draft, Wording
from threefold_crm.request_context import Connection, Row

MAX_LISTED_PRODUCTS: Final = 100
_MAX_ITEMS: Final = 200
_MAX_ITEM_LENGTH: Final = 200
_HINT: Final = "correct the marked fields"


async def product_choices(connection: Connection, chosen: Sequence[UUID]) -> list[Row]:
    """The chosen products, and the first ones by name."""
    return await (await connection.execute(_PRODUCT_CHOICES, [list(chosen), MAX_LISTED_PRODUCTS])).fetchall()


def chosen_products(form: FormData) -> list[UUID]:
    return [found for each in form.getlist("product") if (found := id_or_none(str(each)))]


async def scope_from(connection: Connection, form: FormData) -> Scope:
    """Read from the form whom an incident affects.

    Raises Invalid for a name that matches nothing, because a typing error would leave customers out.
    """
    wrong: dict[str, str] = {}
    read: dict[str, list[str]] = {}
    for name, reader in (("products", _products), ("countries", _countries), ("cities", _cities)):
        try:
            read[name] = sorted(set(await reader(connection, _items(str(form.get(name, ""))))))
        except InvalidValue as error:
            wrong[name] = str(error)
    if wrong:
        raise Invalid("the scope is not saved", wrong, hint=_HINT)
    products = tuple(sorted({*chosen_products(form), *map(UUID, read["products"])}))
    return Scope(products, tuple(read["countries"]), tuple(read["cities"]), form.get("open_issues") == "true")


def _items(text: str) -> list[str]:
    items = [visible(each) for each in re.split(r"[,;\n]", text.replace("\0", "")) if visible(each)]
    if len(items) > _MAX_ITEMS or any(len(each) > _MAX_ITEM_LENGTH for each in items):
        raise InvalidValue(f"takes at most {_MAX_ITEMS} names of {_MAX_ITEM_LENGTH} characters, separated by commas")
    return items


async def _products(connection: Connection, names: list[str]) -> list[str]:
    rows = await (await connection.execute(_PRODUCTS, [names])).fetchall()
    if missing := [row["given"] for row in rows if row["id"] is None]:
        raise InvalidValue(f"no product has the name or SKU “{missing[0]}”")
    return [str(row["id"]) for row in rows]


async def _countries(_connection: Connection, names: list[str]) -> list[str]:
    codes = []
    for name in names:
        try:
            codes.append(read_country(name))
        except InvalidValue as error:
            raise InvalidValue(f"“{name}” {error}") from None
    return [code for code in codes if code]


async def _cities(connection: Connection, names: list[str]) -> list[str]:
    if names and (missing := await (await connection.execute(_UNKNOWN_CITIES, [names])).fetchone()):
        raise InvalidValue(f"no account is in “{missing['given']}”; use the spelling of the accounts")
    return names


def per_minute_from(sent: Mapping[str, str]) -> int | None:
    """Read the limit of e-mails per minute from the form. Returns None if the field is empty. Raises Invalid."""
    if not (text := sent.get("per_minute", "").strip()):
        return None
    try:
        if 1 <= (number := read_whole(text)) <= messages.MAX_PER_MINUTE:
            return number
    except InvalidValue:
        pass
    problem = f"must be a whole number from 1 to {messages.MAX_PER_MINUTE:,}"
    raise Invalid("invalid limit", {"per_minute": problem}, hint=f"the limit {problem}")


def translations(sent: Mapping[str, str], scripts: Sequence[Row]) -> dict[str, Row | None]:
    """Choose a script for each language that has scripts, apart from the language of the main script.

    None means that the customers with that language get the main text.
    """
    by_id = {str(each["id"]): each for each in scripts}
    if (main := by_id.get(sent.get("script", ""))) is None:
        return {}
    chosen: dict[str, Row | None] = {}
    for language, candidates in texts.by_language(scripts).items():
        if language != texts.language_of(main["language"]):
            suggested = texts.translation(main, scripts, language)
            wanted = sent.get(f"{main['id']}-{language}", str(suggested["id"]) if suggested else "")
            chosen[language] = by_id.get(wanted) if by_id.get(wanted) in candidates else None
    return chosen


def draft_from(sent: Mapping[str, str], scripts: Sequence[Row]) -> Draft:
    """Read the draft of a message from the form: approved scripts, or a text of its own. Raises Invalid."""
    if sent.get("script"):
        main = next((each for each in scripts if str(each["id"]) == sent["script"]), None)
        if main is None:
            raise Invalid("script not found", {"script": "is not an approved e-mail script of this scenario"})
        chosen = tuple(texts.of_script(each) for each in (main, *translations(sent, scripts).values()) if each)
    else:
        subject, body = sent.get("subject", "").strip(), sent.get("body", "").strip()
        if wrong := texts.problems(subject, body):
            raise Invalid("the message is not complete", wrong, hint=_HINT)
        chosen = (texts.Text("", subject, body),)
    return Draft(chosen, per_minute_from(sent) or messages.DEFAULT_PER_MINUTE, sent.get("waves") != "release")


def digest_of(wording: Wording) -> str:
    """Identifies what a preview showed."""
    return hashlib.sha256(repr((wording.texts, wording.shared["incident"], wording.scope)).encode()).hexdigest()[:32]


_PRODUCT_CHOICES: Final = """
    SELECT id, name, sku FROM crm.products WHERE id = ANY(%s::uuid[])
    UNION (SELECT id, name, sku FROM crm.products WHERE deleted_at IS NULL ORDER BY name, id LIMIT %s) ORDER BY name, id
"""
_PRODUCTS: Final = """
    SELECT given, p.id FROM unnest(%s::text[]) given
    LEFT JOIN crm.products p ON lower(given) IN (lower(p.name), lower(p.sku)) AND p.deleted_at IS NULL
"""
_UNKNOWN_CITIES: Final = """
    SELECT given FROM unnest(%s::text[]) given
    WHERE NOT EXISTS (SELECT FROM crm.accounts WHERE crm.bare(city) = crm.bare(given) AND deleted_at IS NULL) LIMIT 1
"""
