"""Reads from the stores that keep what attack_traces.py needs. It changes nothing, and needs no master key."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeVar

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.recover.attack.attack_traces import (
    ADDITIONS,
    AttackEvidence,
    Trace,
    Traces,
    additions,
    by_common_clock,
    find_traces,
    wrong_clocks,
)
from threefold.recover.attack.unhide.signs import LAST_RUN, POSITION_BYTES, position_after, systems_in
from threefold.recover.attack.unhide.version_rules import contents
from threefold.recover.before.find_systems import NAME
from threefold.storage.quorum import object_keys
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions, NoVersions
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.stores.open_store import await_turns
from threefold.storage.stores.time_limits import LIMITS, line_timeout
from threefold.storage.vault.delete_intents import is_intent

if TYPE_CHECKING:
    from threefold.storage.stores.sftp.kept import KeptVersions

T = TypeVar("T")
_FOLDERS: Final = ("epochs/", "snapshots/", "packs/", "files/packs/", "files/manifests/", *ADDITIONS)
# A bucket cannot leave out old versions by their time, and these folders have a key for each save.
_MAX_BUCKET_KEYS: Final = {"files/journal/": 10_000, "log/": 10_000}
_TIMEOUT_S: Final = 60.0
_FIRST_ANSWER_S: Final = 6.0
_THIRD_ANSWER_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class TraceSearch:
    """The ``traces``, if there are any. The ``failed`` stores keep, but could not be searched."""

    traces: Traces | None
    failed: Sequence[str]
    complete_since: Mapping[str, datetime]  # by store; see `AttackEvidence`
    additions: Sequence[Trace]  # also without traces
    wrong_clocks: Mapping[str, timedelta]  # by store, how far it is ahead


@dataclass(frozen=True, slots=True)
class _Source:
    """The versions of one store, whether it is a bucket or a rented server. All methods raise ThreefoldError."""

    versions: BucketVersions | KeptVersions

    @classmethod
    def of(cls, config: StoreConfig) -> _Source:
        if not config.kind.has_keeper:
            return cls(BucketVersions(config, retries=False))
        from threefold.storage.stores.sftp.kept import KeptVersions  # noqa: PLC0415 (asyncssh is slow to import)

        return cls(KeptVersions(config, SystemClock()))

    async def histories(self, folder: str, *, after: str = "", removed_after: datetime | None = None) -> list[History]:
        """List the keys below a folder that follow ``after``. Those deleted before ``removed_after`` are not needed."""
        if not isinstance(self.versions, BucketVersions):
            return await self.versions.histories(folder.rstrip("/"), after=after, removed_after=removed_after)
        found = []
        async with aclosing(self.versions.walk(folder, after=after)) as histories:
            async for history in histories:
                found.append(history)
                if len(found) == _MAX_BUCKET_KEYS.get(folder):
                    break
        return found

    async def first_facts(self) -> AttackEvidence:
        """Return the evidence without histories. Raises NoVersions if the store does not keep."""
        versions = self.versions
        if not isinstance(versions, BucketVersions):
            status = await versions.status()
            return AttackEvidence(
                versions.name, (), status.refusals, complete_since=status.complete_since, ahead=status.clock_offset
            )
        since = await versions.complete_since(with_disabled=True)
        settled = await versions.last_written(LAST_RUN)
        return AttackEvidence(versions.name, (), settled=settled, complete_since=since)

    async def with_histories(self, evidence: AttackEvidence) -> AttackEvidence:
        """Add all histories but those of the log's entries."""
        listings = await asyncio.gather(*map(self.histories, (*_FOLDERS, "wal/")), return_exceptions=True)
        histories = []
        for listing in listings:
            if isinstance(listing, BaseException):
                raise listing
            histories += listing
        manifest = _newest(histories, "files/manifests/")
        histories += await self.histories("files/journal/", removed_after=manifest.at if manifest else None)
        of_prunes = await self.histories("prune/")  # last, because a prune may have begun meanwhile
        histories += [each for each in of_prunes if is_intent(each[0].key)]
        return replace(evidence, histories=histories)

    async def last_covered(self) -> tuple[str, tuple[str, datetime | None]]:
        """Return the store's name, with the last key of the log that its newest segment covers, and that one's time."""
        segment = _newest(await self.histories("wal/"), "wal/")
        if segment is None:
            return self.versions.name, (object_keys.log_prefix(0), None)
        epoch, slot = position_after(await self.versions.read(segment, length=POSITION_BYTES))
        key = object_keys.slot_key(epoch, slot - 1) if slot else object_keys.log_prefix(epoch)
        return self.versions.name, (key, segment.at)

    async def close(self) -> None:
        if not isinstance(self.versions, BucketVersions):
            await self.versions.close()


def _newest(histories: Iterable[History], folder: str) -> ObjectVersion | None:
    """Return the first version of the last key in a folder."""
    firsts = (version for each in histories for version in contents(each)[:1] if version.key.startswith(folder))
    return max(firsts, key=lambda each: each.key, default=None)


async def search_for_traces(configs: Sequence[StoreConfig]) -> TraceSearch:
    """Look for the traces of an attack in the stores that keep and answer in time."""
    sources: dict[str, _Source] = {}
    for config in configs:
        with suppress(ThreefoldError):
            sources[config.name] = _Source.of(config)
    try:
        await await_turns(configs)
        keeping = await _answers((each.first_facts() for each in sources.values()), is_first=True)
        # Without a third store, a bucket with a flood of delete markers is needed. Each request has its own limit.
        with LIMITS.paused() if len(keeping) <= QUORUM else nullcontext():
            found = await _answers(sources[each.store].with_histories(each) for each in keeping)
            entries = await _uncovered_entries({each.store: sources[each.store] for each in found})
        found = [replace(each, histories=[*each.histories, *entries.get(each.store, ())]) for each in found]
        clocks = wrong_clocks(found)
        found = by_common_clock(found)
        return TraceSearch(
            find_traces(found),
            failed=[each.store for each in keeping if each.store not in entries],
            complete_since={each.store: each.complete_since for each in keeping if each.complete_since},
            additions=additions(found),
            wrong_clocks=clocks,
        )
    finally:
        for source in sources.values():
            await source.close()


async def _uncovered_entries(sources: dict[str, _Source]) -> dict[str, list[History]]:
    """Return by store the log's entries that no segment covers. A trim deletes none of them.

    A store is left out if its newest segment is unknown, because its trimmed entries would look like an attack.
    """

    async def entries_of(name: str) -> tuple[str, list[History]]:
        after, since = max(before.values(), key=itemgetter(0))
        since = since and min(at for _, at in before.values() if at)  # the stores' clocks may differ
        return name, await sources[name].histories("log/", after=after, removed_after=since)

    before = dict(await _answers(each.last_covered() for each in sources.values()))
    entries = await _answers(map(entries_of, before))
    now = dict(await _answers(sources[name].last_covered() for name in before))  # a leader may have trimmed since
    after = max((key for key, _ in (*before.values(), *now.values())), default="")
    return {name: [each for each in histories if each[0].key > after] for name, histories in entries if name in now}


async def kept_systems(roots: Sequence[StoreConfig], name: str | None) -> set[str]:
    """Return the systems that are or were below these addresses, in stores that keep. ``name`` is the wanted one."""

    async def names_below(root: StoreConfig) -> list[str]:
        if not root.kind.has_keeper:
            return await systems_in(root, retries=False, only=name)
        from threefold.storage.stores.sftp.admin import stores_below  # noqa: PLC0415 (asyncssh is slow to import)
        from threefold.storage.stores.sftp.kept import keeping_of_server  # noqa: PLC0415

        return await stores_below(root) if (await keeping_of_server(root, SystemClock())).keeps else []

    listings = await _answers(map(names_below, roots), is_first=True)
    return {each for listed in listings for each in listed if NAME.fullmatch(each)}


async def _answers(questions: Iterable[Awaitable[T]], *, is_first: bool = False) -> list[T]:
    """Return the answers that come in time, and leave out the failures.

    The ``is_first`` question to the stores does not wait long for the third one, which is often lost after a disaster.
    """
    tasks = [asyncio.ensure_future(each) for each in questions]
    answered = 0
    try:
        with suppress(TimeoutError):
            async with line_timeout(_FIRST_ANSWER_S if is_first else _TIMEOUT_S):
                for answer in asyncio.as_completed(tasks):
                    with suppress(ThreefoldError):
                        with suppress(NoVersions):
                            await answer
                        answered += 1
                    if is_first and answered == QUORUM:
                        await asyncio.wait(tasks, timeout=_THIRD_ANSWER_S)
                        break
        return [each.result() for each in tasks if each.done() and not each.exception()]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
