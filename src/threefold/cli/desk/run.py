"""`threefold desk`: connects a site to its emergency desk, and feeds that."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from decimal import Decimal
from typing import Any

from rich.markup import escape

from threefold.cli.desk.options import ConnectOptions, FeedOptions
from threefold.cli.init.prompts import dialogue_of_process, wrapped
from threefold.cli.shared.common import naming_stopped_stores
from threefold.cli.shared.existing_database import administrator
from threefold.features.crm_plugin import installed_crm
from threefold.features.desk_feed.desk_client import DeskClient, connected_desk, desk_client, heartbeat_of
from threefold.features.desk_feed.feed_queries import Feed, Queries, check_query, choose_queries, read_feed
from threefold.host.init.settings_change import set_desk
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary, active_primary
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.words import exact_duration
from threefold.kernel.parsing.text_file import read_text, stripped
from threefold.kernel.protocols.desk_protocol import FeedResult, SendingSite
from threefold.postgres.conninfo import database_name
from threefold.protect.components import active_site_reader, open_parts, primary_of
from threefold.protect.leader.production_choice import require_production
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.home import SUPERUSER, Home
from threefold.settings.sections.desk_section import desk_url
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.toml_tables import off_paths

_Given = ConnectOptions | FeedOptions
_STORES_TIMEOUT_S = 5.0
_MAX_FAILURE = 400  # characters; the text travels in a URL


def _feed_facts(queries: Queries, feed: Feed) -> dict[str, Any]:
    return {"queries": asdict(queries), **feed.counts, "order_cents": dict(feed.cents), "invalid": feed.invalid}


def _content_lines(queries: Queries, feed: Feed) -> Iterator[str]:
    """Yield the lines that say what a feed contains."""
    counts = feed.counts | {"unwanted_orders": feed.counts["orders_left_out"] - feed.counts["invalid_orders"]}
    yield _line("queries", f"from {queries.origin}, in the database {queries.database}")
    if queries.unread:
        yield _line("not sent", ", ".join(queries.unread), "add --admin postgres once, so that Threefold may read that")
    labels = {"without_email": "without a valid e-mail address", "blocked": "blocked", "erased": "more erased"}
    labels["invalid_customers"] = "left out as invalid"
    yield _line("customers", f"{counts['customers']:,}", *_counted(counts, labels))

    if queries.orders:
        sums = [_amount(cents, currency) for currency, cents in sorted(feed.cents.items())]
        labels = {"without_date": "without a date", "unwanted_orders": "left out for age or lack of an amount"}
        labels["invalid_orders"] = "left out as invalid"
        yield _line("orders", f"{counts['orders']:,}", *sums, *_counted(counts, labels))
    else:
        yield _line("orders", "there is no query, so the estimate of the damage lacks lost orders")
    for row in feed.invalid:
        kind = row["query"].removesuffix("s")
        which = f"{kind} {row['id']!r}" if row["id"] else f"one {kind}"
        yield _line("invalid", f"{which}: {row['reason']}")


def _example_lines(feed: Feed) -> Iterator[str]:
    """Yield the first records, with every field that would be sent."""
    yield ""
    for customer in feed.examples["customers"]:
        yield _line("customer", *(name if value is True else value for name, value in customer.items()))
    for order in feed.examples["orders"]:
        buyer = f"customer {order['customer_id']}" if order["customer_id"] else "no customer"
        yield _line("order", order["id"], _amount(order["cents"], order["currency"]), order["date"] or "no date", buyer)
    yield ""


def _changes_line(result: FeedResult) -> str:
    """Return the line that says what has changed at the desk."""
    labels = {name: name for name in ("added", "changed", "blocked", "removed", "erased")}
    labels["kept_out"] = "kept out by an erasure"
    of_customers = ", ".join(_counted(asdict(result), labels))
    parts = [f"customers: {of_customers}"] if of_customers else []
    if result.orders_changed:
        parts.append(f"orders: {result.orders_changed:,} written")
    return _line("at the desk", *(parts or ["nothing has changed"]))


def _connected_lines(url: str, settings: Settings) -> list[str]:
    return [
        "",
        f"The desk at [bold]{escape(url)}[/] is connected.",
        f"It is fed every {exact_duration(settings.desk.every.total_seconds())}, and notices if this site is down.",
        "Next:  write the plan there, and invite the employees.",
        "       Print the recovery sheet again: threefold keys sheet",
    ]


def _counted(counts: Mapping[str, int], labels: Mapping[str, str]) -> list[str]:
    return [f"{counts[name]:,} {label}" for name, label in labels.items() if counts[name]]


def _amount(cents: int, currency: str) -> str:
    return f"{Decimal(cents) / 100:,.2f} {currency}"


def _line(label: str, *parts: str) -> str:
    return escape(wrapped("; ".join(parts), label))


async def connect(given: ConnectOptions) -> None:
    settings = _site_settings(given)
    url = desk_url(given.url)
    client = desk_client(settings, url, _key(settings, url))
    await client.state()  # a wrong address or key fails before anything is granted or read
    dsn, leader = await _production(settings)
    queries, found = await _read(given, dsn)
    if found.orders_failure:
        raise found.orders_failure
    sender = SendingSite(settings.system.name, leader.epoch, replaces=True)
    result = await _send(given, client, sender, found)
    set_desk(given.config, url, client.key)
    await client.beat(sender, heartbeat_of(settings, leader))
    given.output.report(
        _feed_facts(queries, found) | {"url": url, "result": asdict(result)},
        *_content_lines(queries, found),
        _changes_line(result),
        *_connected_lines(url, settings),
    )


async def feed(given: FeedOptions) -> None:
    settings = _site_settings(given)
    if given.dry_run:
        await _preview(given, settings)
        return
    client = connected_desk(settings)
    dsn, leader = await _production(settings)
    queries, found = await _read(given, dsn)
    result = await _send(given, client, SendingSite(settings.system.name, leader.epoch), found)
    if found.failure:
        raise _after_sending(found.failure)
    facts = _feed_facts(queries, found) | {"url": client.url, "result": asdict(result)}
    given.output.report(facts, *_content_lines(queries, found), _changes_line(result))


async def _preview(given: FeedOptions, settings: Settings) -> None:
    _, active = await active_primary(Home(settings.folder, settings), _STORES_TIMEOUT_S)
    queries, found = await _read(given, (active or primary_of(settings)).dsn)
    if found.orders_failure:
        raise found.orders_failure
    facts = _feed_facts(queries, found) | {"dry_run": True, "examples": found.examples}
    given.output.report(facts, *_content_lines(queries, found), *_example_lines(found), "Nothing was sent.")


def _site_settings(given: _Given) -> Settings:
    if given.settings.desk.here:
        raise BadInput("these are the settings of the desk", hint="run this command at the site, with its settings")
    for name in ("customers", "orders"):  # the preset must not silently take the place of the user's own query
        if ("desk", name) in off_paths(read_text(given.config)) and getattr(given.settings.desk, name) is None:
            hint = f"check the lines of [desk] in {given.config}, and remove their mark #off"
            raise BadInput(f"the query `{name}` is switched off since a recovery", hint=hint)
    return given.settings


def _key(settings: Settings, url: str) -> str:
    """Return the desk's key. That of the settings is never sent to another address. Raises BadInput."""
    key = os.environ.get("DESK_KEY") or dialogue_of_process().ask("The desk's key", secret=True)
    if not key and settings.desk.url == url:
        return connected_desk(settings).key
    key = stripped(key)
    if not (key and key.isascii() and key.isprintable()):
        hint = "set DESK_KEY to the content of secrets/desk.key in the desk's folder"
        raise BadInput(f"the desk's key is {'invalid' if key else 'required'}", hint=hint)
    return key


async def _production(settings: Settings) -> tuple[str, LeaderStatus]:
    """Return production's connection string and its leader. Raises unless the database is proven to be production."""
    with naming_stopped_stores(settings):
        async with open_parts(settings, verb="look") as parts:
            judgement = await require_production(parts, "feed the desk")
            primary = (await active_site_reader(parts)()).primary
    if primary is None or judgement is None or judgement.leader is None or not judgement.is_led:
        raise Unavailable(
            "cannot feed the desk: only production may, and no running protection shows that this database is that",
            hint="start `threefold up` first; `threefold status` shows what is wrong",
        )
    return primary.dsn, judgement.leader


async def _read(given: _Given, dsn: str) -> tuple[Queries, Feed]:
    settings, desk = given.settings, given.settings.desk
    database = desk.database or database_name(settings.crm.dsn if settings.crm else settings.system.dsn)
    crm = installed_crm()
    of_crm = crm.desk_preset if crm else None
    superuser = _superuser(given)
    queries = await choose_queries(dsn, database, desk.customers, desk.orders, of_crm, may_grant=superuser is not None)
    if superuser:
        await check_query(dsn, database, "customers", queries.customers)
        texts = [queries.customers]
        if queries.orders:
            with suppress(ThreefoldError):  # read_feed meets the same failure, and still reads the customers
                await check_query(dsn, database, "orders", queries.orders)
                texts.append(queries.orders)
        await superuser.allow_lookup(ExistingPrimary(dsn), database, texts, "feed the desk")
    given.output.note(escape(f"reading the customers and orders in {database}"))
    return queries, await read_feed(dsn, queries, SystemClock().now().date())


def _superuser(given: _Given) -> Administrator | None:
    """Return the login that may grant rights: that of --admin, or that of a database which `threefold up` runs."""
    home = Home(given.settings.folder, given.settings)
    if not home.owns_primary:
        return administrator(given.admin, home, given.output) if given.admin else None
    own = Administrator(SUPERUSER, SystemClock(), given.output.detail)
    own.password = home.secret(f"{SUPERUSER}.password")
    return own


def _after_sending(failure: ThreefoldError) -> ThreefoldError:
    """Add to the failure of a part of the feed that the rest has arrived."""
    kind = BadInput if isinstance(failure, BadInput) else Unavailable
    return kind(f"the customers were sent, but {failure.message}", hint=failure.hint)


async def _send(given: _Given, client: DeskClient, sender: SendingSite, found: Feed) -> FeedResult:
    """Send a feed, and ask on a terminal if it would remove or block many. Raises Refused without that consent."""
    given.output.note(f"updating the desk at {client.url}")
    failure = ""
    if (found.orders_failure or found.counts["invalid_customers"]) and not await client.keeps_left_out_rows():
        raise found.orders_failure or BadInput(
            "the feed has invalid customers, and this desk would remove them",
            hint="upgrade the desk, or correct the rows that `threefold desk feed --dry-run` names",
        )
    if found.failure:
        error = _after_sending(found.failure)
        failure = f"{error.message[:_MAX_FAILURE]}; hint: {error.hint}"  # as a heartbeat has it
    result = await client.feed(sender, found.digest, found.body(), is_agreed=given.yes, failure=failure)
    if not result.question:
        return result
    answer = dialogue_of_process().ask(f"The feed would {result.question}.\nIs that right? [y/N]")
    if answer.lower() not in {"y", "yes"}:
        command = "feed" if isinstance(given, FeedOptions) else f"connect {client.url}"
        raise Refused(
            f"the feed would {result.question}, so it was held back",
            hint=f"look at `threefold desk feed --dry-run`; if that is right: threefold desk {command} --yes",
        )
    return await client.feed(sender, found.digest, found.body(), is_agreed=True, failure=failure)
