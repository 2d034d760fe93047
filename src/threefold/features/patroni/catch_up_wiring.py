"""Builds the catch-up's access to the stores, for `threefold catch-up` and for the listener of `threefold protect`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.features.patroni.store_source import StoreSource
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.report import Report
from threefold.protect.leader.catch_up_fence import FenceDeps
from threefold.settings.components import Components, active_site_reader, conninfo_of, open_parts
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.entry_cache import EntryCache

_MIN_TOKEN_LENGTH: Final = 16


@asynccontextmanager
async def open_store_source(settings: Settings) -> AsyncIterator[StoreSource]:
    """Its requests are not recorded for `threefold cost`, because a promotion would wait for that."""
    async with open_parts(settings) as parts:
        yield _source(parts, EntryCache())


def _source(parts: Components, cache: EntryCache) -> StoreSource:
    settings, warnings = parts.settings, []
    if settings.system.durability == "async":
        warnings.append('with durability = "async", the commits of the last max_lag may be missing')
    if settings.failover.without_quorum == "spool":
        warnings.append('with without_quorum = "spool", a DRaaS server that reaches no store may have more commits')
    site, gate = settings.sites()[0].name, parts.registry.gate
    deps = FenceDeps(parts.stores, parts.keyring, parts.clock, gate, active_site_reader(parts), site, cache)
    return StoreSource(deps, warnings)


def local_logins(settings: Settings) -> list[str]:
    """The role of [system], for the server on this host. Empty if this host lacks its password."""
    try:
        given = conninfo_to_dict(conninfo_of(settings, settings.system.dsn))
    except (BadInput, Refused):
        return []
    login = {name: given[name] for name in ("user", "password", "passfile", "dbname") if name in given}
    return [make_conninfo("", **login), make_conninfo("", **login, host="localhost")]


async def serve_catch_up(parts: Components, cache: EntryCache, report: Report) -> None:
    """Run the listener until it is cancelled. Raises BadInput, Refused."""
    from threefold.features.patroni.listener import application  # noqa: PLC0415 - slow, and most systems have none
    from threefold.ui.web import server  # noqa: PLC0415

    settings, own = parts.settings, parts.settings.catch_up
    token = settings.secret(own.token or "")
    if len(token) < _MIN_TOKEN_LENGTH or not (token.isascii() and token.isprintable()):
        raise BadInput(f"invalid [catch_up] token: it needs at least {_MIN_TOKEN_LENGTH} ASCII characters on one line")
    certificate = None
    if own.tls_certificate is not None:
        files = settings.path(own.tls_certificate), settings.path(own.tls_key or own.tls_certificate)
        certificate = server.check_certificate(files, "[catch_up]")
    with server.listen(own.listen) as listener:
        report("listening for catch-ups", address=own.listen, tls=certificate is not None)
        await server.serve_until_cancelled(application(_source(parts, cache), token, report), listener, certificate)
