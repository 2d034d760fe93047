"""Gets the log for a catch-up from the stores: on a host with the keys, or in a DRaaS server.

`threefold catch-up` opens this source itself. `threefold protect` offers it to other hosts, through listener.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.features.patroni.log_source import FenceRequest, LogView
from threefold.kernel.errors import BadInput, NotFound, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import Report
from threefold.protect.components import Components, active_site_reader, conninfo_of, open_parts
from threefold.protect.leader.catch_up_fence import FenceDeps, fence_for, last_record_end
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal

_MIN_TOKEN_LENGTH: Final = 16


class StoreSource:
    """A `LogSource` that reads and fences the log directly on the stores.

    ``warnings`` describe the settings under which the log can lack confirmed commits.
    """

    def __init__(self, deps: FenceDeps, warnings: Sequence[str] = ()) -> None:
        self._deps = deps
        self._warnings = tuple(warnings)
        self._last: Extent | None = None

    async def view(self) -> LogView | None:
        """Read the extent of the log and the end of its last complete record, or return None if there is no log."""
        try:
            extent = await self._read_extent()
        except NotFound:
            return None
        return self._view(extent, await last_record_end(self._deps, extent))

    async def fence(self, request: FenceRequest) -> LogView:
        """Fence the log for the replica of the request, and return the log with whether that replica is ready."""
        fenced = await fence_for(self._deps, request.replica, saw=request.line)
        self._last = fenced.extent
        return replace(self._view(fenced.extent, fenced.replay_to), ready=fenced.ready)

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Read the WAL [start, end) from the stores.

        Raises Unavailable if the log has left ``line`` or ends earlier.
        """
        extent = self._last
        if extent is None or extent.found.timeline != line or extent.end < end:
            extent = await self._read_extent()
        if extent.found.timeline != line or extent.end < end:
            raise Unavailable("the log has changed during the catch-up", hint="run the command again")
        deps = self._deps
        pieces = read_wal(deps.stores, deps.keyring, deps.clock, extent, start=start, end=end)
        return b"".join([data async for _, _, data in pieces])

    async def _read_extent(self) -> Extent:
        """Read the current extent of the log, and keep it for the following calls of `read`."""
        deps = self._deps
        self._last = await read_extent(deps.stores, deps.keyring, deps.clock, hurried=True, cache=deps.cache)
        return self._last

    def _view(self, extent: Extent, records_end: Lsn) -> LogView:
        """Describe an extent of the log for the catch-up, with the warnings of the settings and of the read."""
        return LogView(
            system_identifier=extent.system_identifier,
            segment_size=extent.segment_size,
            line=extent.found.timeline,
            timeline=extent.timeline,
            start=extent.start,
            end=extent.end,
            records_end=records_end,
            history_files=extent.history_files,
            warnings=(*self._warnings, *extent.notes),
        )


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
        warnings.append(
            'with without_quorum = "spool", a protection service that reaches no store may have more commits'
        )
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
    from threefold.ui.web import web_server  # noqa: PLC0415

    settings, own = parts.settings, parts.settings.catch_up
    token = settings.secret(own.token or "")
    if len(token) < _MIN_TOKEN_LENGTH or not (token.isascii() and token.isprintable()):
        raise BadInput(f"invalid [catch_up] token: it needs at least {_MIN_TOKEN_LENGTH} ASCII characters on one line")
    certificate = None
    if own.tls_certificate is not None:
        files = settings.path(own.tls_certificate), settings.path(own.tls_key or own.tls_certificate)
        certificate = web_server.check_certificate(files, "[catch_up]")
    with web_server.listen(own.listen) as listener:
        report("listening for catch-ups", address=own.listen, tls=certificate is not None)
        await web_server.serve_until_cancelled(application(_source(parts, cache), token, report), listener, certificate)
