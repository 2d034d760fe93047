"""Connects the CRM to the stores, so that it accepts changes while its database is unavailable.

The edge receives an `Intake`, which stores deferred requests on the three stores. The logic is in the packages below;
this module opens and closes the components.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, suppress

from psycopg.conninfo import conninfo_to_dict

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.components import Components, active_site_reader, primary_of
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.records import catches_up
from threefold.settings.master_keys import until_newer_keys
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.intake import StoreIntake
from threefold.storage.quorum.membership import StoreReplacedError

_REOPEN_PAUSE_S = 30.0


class DeferralStores:
    """Implements connectivity.intake.Intake. The application opens it at its start and closes it at its end."""

    def __init__(self, open_parts: Callable[[], AbstractAsyncContextManager[Components]]) -> None:
        self.parts: Components | None = None
        self._open_parts = open_parts
        self._stack = AsyncExitStack()
        self._intake: StoreIntake | None = None
        self._following: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Open the stores. Where that fails, for example without the key, the CRM serves without deferred writes."""
        await self._open()
        self._following.append(asyncio.create_task(self._follow_keys()))

    async def _open(self) -> None:
        try:
            parts = self.parts = await self._stack.enter_async_context(self._open_parts())
        except ThreefoldError as error:
            log_event("cannot defer writes", level="warning", reason=error.message, hint=error.hint)
            return
        self._intake = StoreIntake(parts.stores, parts.keyring, parts.clock, generation=parts.membership.generation)

    async def _follow_keys(self) -> None:
        while parts := self.parts:
            await until_newer_keys(parts.settings, parts.keyring, parts.clock)
            await self._close()
            await self._open()
            while self.parts is None:
                await parts.clock.sleep(_REOPEN_PAUSE_S)
                await self._open()

    async def close(self) -> None:
        await cancel_and_wait(*self._following)
        self._following.clear()
        await self._close()

    async def _close(self) -> None:
        self._intake, self.parts = None, None
        await self._stack.aclose()

    async def put(self, name: str, body: bytes, same: Callable[[bytes], bool]) -> bytes:
        try:
            return await self._opened().put(name, body, same)
        except StoreReplacedError as replaced:
            await self._reopen(replaced)
            raise Unavailable(replaced.message, hint="send the request again with the same Idempotency-Key") from None

    async def names(self) -> set[str]:
        try:
            return await self._opened().names()
        except StoreReplacedError as replaced:
            await self._reopen(replaced)
            raise Unavailable(replaced.message, hint="send the request again") from None

    async def _reopen(self, replaced: StoreReplacedError) -> None:
        """Open the stores again after a change of membership.

        Requests on the old stores fail; the clients repeat them.
        """
        log_event("a store was replaced: reopening the stores", level="warning", reason=replaced.message)
        await self.close()
        self._stack = AsyncExitStack()
        await self.open()

    async def read(self, name: str) -> list[bytes]:
        return await self._opened().read(name)

    async def read_first(self, name: str) -> bytes | None:
        return await self._opened().read_first(name)

    async def remove(self, *names: str) -> None:
        """A guard can confirm the commit that has filed a request. Its copies then stay until the log has it too."""
        intake, parts = self._opened(), self.parts
        if parts is None or parts.settings.system.max_wait is None or await _log_has_caught_up(parts):
            await intake.remove(*names)

    def _opened(self) -> StoreIntake:
        if self._intake is None:
            raise Unavailable("the stores are not open", hint="wait a moment and send the request again")
        return self._intake


async def _log_has_caught_up(parts: Components) -> bool:
    """Whether the stores have all that the primary has committed. False also if that is unknown."""
    with suppress(ThreefoldError):
        primary = (await active_site_reader(parts)()).primary or primary_of(parts.settings)
        async with aclosing(await GuardSession.open(primary.dsn, primary.slot, "threefold crm")) as session:
            return await catches_up(await session.read(), session.read, parts.clock)
    return False


def site_names_by_address(settings: Settings) -> dict[str, str]:
    """The site names by host:port of their servers."""
    found: dict[str, str] = {}
    for site in settings.sites():
        at = conninfo_to_dict(site.dsn)
        found[site.listen] = site.name
        found[f"{at.get('host', 'local')}:{at.get('port', 5432)}"] = site.name
    return found
