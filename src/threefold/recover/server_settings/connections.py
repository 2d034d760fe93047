"""Decides whether a recovered server may connect to other servers: a successor may, an isolated copy may not."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.notes import Detail
from threefold.kernel.output.progress import Progress
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.recover.conf_files import overrides
from threefold.recover.conf_files.settings_files import effective
from threefold.recover.folder.writing import write_durably
from threefold.recover.point.protected_server import ProtectedServer
from threefold.recover.server_settings.configure import AUTO_CONF
from threefold.recover.server_settings.isolation import (
    PRELOADED,
    WORKERS_OFF,
    OutboundConnection,
    libraries_kept,
    separate,
    switched_off,
)
from threefold.recover.server_settings.original_server import Decision, decide, decide_again

_ARCHIVING: Final = frozenset({"archive_mode", "archive_command", "archive_library"})
_DRILL: Final = Decision(isolated=True, reason="it is a drill")
PARTIAL: Final = Decision(isolated=True, reason="--only was given")
_WORKERS: Final = "max_logical_replication_workers"
_ENABLE: Final = (
    "run ALTER SUBSCRIPTION ... DISABLE and ALTER SUBSCRIPTION ... SET (slot_name = NONE) for those that the copy must "
    f"not use, or that you drop; then ALTER SYSTEM RESET {_WORKERS}, and restart"
)


@dataclass
class Connections:
    """Controls whether the recovered server keeps its subscriptions, scheduled jobs and archiving.

    ``decision`` says whether the server is an isolated copy. It is None if the original is not checked; subscriptions
    are then kept, and archiving is off. For the result of the recovery, ``disabled`` lists what was switched off, and
    ``named`` what can still reach other servers. ``last_check`` is the caller's check, which raises an error to end the
    recovery.
    """

    progress: Progress
    decision: Decision | None = None
    disabled: list[OutboundConnection] = field(default_factory=list)
    named: list[OutboundConnection] = field(default_factory=list)
    last_check: Callable[[], Awaitable[None]] | None = None
    _before: Mapping[str, str] = field(default_factory=dict)
    _deciding: asyncio.Task[Decision] | None = None
    _protected: ProtectedServer | None = None

    @classmethod
    def of(
        cls,
        protected: ProtectedServer | None,
        clock: Clock,
        progress: Progress,
        *,
        production: bool,
        drill: bool = False,
        isolated: bool = False,
        pinned: bool = False,
    ) -> Connections:
        """Decide from the options whether the recovered server is an isolated copy, or begin to check the original.

        That check takes seconds, and runs in the background. `decided` waits for its result.
        """
        if drill:
            return cls(progress, _DRILL)
        if isolated:
            return cls(progress, Decision(isolated=True, reason="--isolated was given"))
        if production:
            return cls(progress, Decision(isolated=False, reason="--production was given"))
        if pinned:
            return cls(progress, Decision(isolated=True, reason="a pin lacks all later commits"))
        deciding = asyncio.create_task(decide(protected, clock)) if protected else None
        return cls(progress, _deciding=deciding, _protected=protected)

    @property
    def isolated(self) -> bool:
        """Tell whether the recovered server is a copy that must not connect to other servers."""
        return self.decision is not None and self.decision.isolated

    async def decided(self) -> None:
        """Run the caller's last check, and wait until it is decided whether the server is an isolated copy.

        If the original was checked earlier, it is checked again, because it may have come back during the restore.
        """
        if self.last_check is not None:
            await self.last_check()
        if self._deciding is None or self._protected is None:
            return
        earlier = self._deciding.done()
        self.decision = await self._deciding
        if earlier:
            self.decision = await decide_again(self.decision, self._protected)

    async def original_is_back(self) -> bool:
        """Check again, long after `decided`, whether an original that counted as lost shows a sign of life."""
        if self._protected is None or self.decision is None or self.isolated:
            return False
        return (await decide_again(self.decision, self._protected)).isolated

    def start_overrides(
        self, severed: Mapping[str, str], before: Mapping[str, str], *, started: bool, advice: str = ""
    ) -> dict[str, str]:
        """Choose the settings that keep the server from connecting to others, as far as its role requires that.

        ``severed`` has the overrides so far, which switch archiving off, and the result replaces them. A successor gets
        its archiving back. A copy also runs without replication workers, and without libraries that connect to other
        servers.

        ``before`` has the old server's settings. ``started`` says that the recovery starts the server, and calls
        `separate` later; otherwise the replication workers of a copy stay disabled. ``advice`` says how to enable a
        setting, where ALTER SYSTEM is not the way.
        """
        self._before = dict(before)
        if self.decision is None:
            return dict(severed)
        if not self.isolated:
            self.progress.note(
                Detail(
                    "subscriptions, scheduled jobs and archiving stay as they were, because "
                    f"{self.decision.reason}. If the old server still works, stop one of the two"
                )
            )
            return {name: value for name, value in severed.items() if name not in _ARCHIVING}
        if self.decision is PARTIAL:
            self.progress.note("this is a copy with its own system identifier: it cannot take the old server's place")
        elif self.decision is not _DRILL:
            self.progress.note(
                Detail(
                    f"this is a copy, because {self.decision.reason}: it does not connect to other servers by itself. "
                    "With --production it takes the old server's place"
                )
            )
        self._record_disabled(
            *(replace(each, enable="", advice=advice) if advice else each for each in switched_off(before))
        )
        if not started:
            self._workers_stay_off()
        settings = {**severed, **WORKERS_OFF}
        if libraries := before.get(PRELOADED):
            settings[PRELOADED] = libraries_kept(libraries)
        return settings

    async def separate(self, server: Server) -> None:
        """Disable the subscriptions of a promoted copy, and start it again with its replication workers allowed.

        Nothing is done unless the server is an isolated copy.
        """
        if not self.isolated:
            return
        self.progress.step("separate", "disabling the copy's subscriptions", unit="databases")
        await server.stop("fast")
        single = SingleUser(server.binaries, server.data_dir, server.account, server.settings, server.before_exec)
        try:
            disabled, named = await separate(single, server.port)
        except Unavailable as error:  # the copy is complete, and safe while its workers are disabled
            self.progress.note(error.message)
            self._workers_stay_off()
            await server.start()
            return
        self._record_disabled(*disabled)
        self.named += named
        for each in named:
            self.progress.note(each.sentence)
        await asyncio.to_thread(self._allow_workers, server.data_dir / AUTO_CONF)
        await server.start()

    def end(self) -> None:
        """Stop the check of the original server."""
        if self._deciding is not None:
            self._deciding.cancel()

    def _allow_workers(self, auto_conf: Path) -> None:
        """Give max_logical_replication_workers the old server's value again, once the subscriptions are disabled."""
        text = overrides.without(auto_conf.read_text(errors="surrogateescape"), WORKERS_OFF)
        write_durably(auto_conf, text)
        if (own := self._before.get(_WORKERS)) and own != effective(auto_conf.parent).get(_WORKERS):
            write_durably(auto_conf, overrides.appended(text, {_WORKERS: own}))

    def _workers_stay_off(self) -> None:
        """Tell the user that all subscriptions stay off because the copy has no workers, and how to change that."""
        self.disabled.append(OutboundConnection("subscription", "*", enable=_ENABLE))
        self.progress.note(f"logical subscriptions stay disabled by {_WORKERS} = 0. To use them: {_ENABLE}")

    def _record_disabled(self, *found: OutboundConnection) -> None:
        """Record these connections as disabled for the result, and tell the user about each."""
        self.disabled += found
        for each in found:
            self.progress.note(each.sentence)
