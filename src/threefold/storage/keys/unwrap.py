"""Opens the master keys from the wrapped keys in the stores, although one store may lie and another may not answer.

A wrapped key cannot be trusted before it opens: with a wrong passphrase, a forged and a genuine one look alike. So the
copies of all stores are tried, starting with those that are identical on two stores. A wrong passphrase is reported
only for a copy that is identical on two stores, or after the copies of all available stores were tried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, UnsuitedOpener, WrongOpener
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.object_keys import WRAPPED
from threefold.storage.stores.store import Gone, ObjectStore, Page, Unknown

_NO_WRAPPED_HINT: Final = (
    "check the system's name and the stores' prefixes; a system whose settings had no [keys] wrapped opens only with "
    "its key file: [keys] master in threefold.toml"
)
_TIMEOUT_S: Final = 60.0
_SECOND_COPY_TIMEOUT_S: Final = 5.0  # after a copy was tried, for a store without an answer that may have a better one
_PAUSE_S: Final = 0.2
_MAX_CONCURRENT_READS: Final = 8
# Copies on a single store that are tried: each takes a third of a second, and one store could offer any number.
_MAX_SINGLE_STORE_COPIES: Final = 32


async def unwrap_from_stores(stores: Mapping[str, ObjectStore], clock: Clock, opener: Opener) -> Keyring:
    """Return the master keys of all wrapped keys that ``opener`` opens, starting with the one that has the most keys.

    (Two concurrent rotations leave two wrapped keys with a different new master key each; either may have encrypted
    data.)

    Raises WrongOpener (BadInput) if none opens, and Damaged, NotFound, Unavailable.
    """
    pages = await asyncio.gather(*(store.list(WRAPPED) for store in stores.values()))
    keys = {listed.key for page in pages if isinstance(page, Page) for listed in page.objects}
    silent = {page.reason for page in pages if isinstance(page, Unknown)}
    if not any(isinstance(page, Page) for page in pages):
        raise Unavailable(
            f"no store answers ({'; '.join(sorted(silent))})", hint="try again when one store answers: that is enough"
        )
    if not keys and silent:
        raise Unavailable(
            f"the available stores have no wrapped master key, and others do not answer ({'; '.join(sorted(silent))})",
            hint="try again when all stores answer, or use the key file: [keys] master in threefold.toml",
        )
    if not keys:
        raise NotFound("no store has a wrapped master key", hint=_NO_WRAPPED_HINT)
    # A store whose listing failed is queried again only after the copies of the others were tried.
    unlisted = {name: page for name, page in zip(stores, pages, strict=True) if isinstance(page, Unknown)}
    trial = _Trial(stores, opener, {key: dict(unlisted) for key in sorted(keys)})
    await trial.ask([name for name in stores if name not in unlisted])
    began, pause = clock.monotonic(), _PAUSE_S
    while True:
        opening = clock.monotonic()
        await trial.open()
        began += clock.monotonic() - opening  # the time to try a passphrase does not count as waiting for a store
        waited = clock.monotonic() + pause - began
        if trial.done or waited > (_SECOND_COPY_TIMEOUT_S if trial.tried else _TIMEOUT_S):
            return trial.result()
        await clock.sleep(pause * (0.5 + clock.random()))
        pause *= 2
        await trial.ask(list(stores))


@dataclass(slots=True)
class _Trial:
    """One attempt to open the master keys: the stores' answers so far, and the result of each copy tried."""

    stores: Mapping[str, ObjectStore]
    opener: Opener
    answers: dict[str, dict[str, bytes | Gone | Unknown]]  # key, store
    tried: dict[bytes, Keyring | ThreefoldError] = field(default_factory=dict)

    async def ask(self, names: Sequence[str]) -> None:
        """Read from the stores ``names`` every wrapped key for which they have not answered yet."""
        gate = asyncio.Semaphore(_MAX_CONCURRENT_READS)

        async def read(key: str, name: str) -> None:
            """Read one wrapped key from one store, and record the answer."""
            async with gate:
                self.answers[key][name] = await self.stores[name].read(key)

        await asyncio.gather(
            *(
                read(key, name)
                for key, by_store in self.answers.items()
                for name in names
                if isinstance(by_store.get(name, Unknown("")), Unknown)
            )
        )

    async def open(self) -> None:
        """Try the opener on each copy not tried yet, starting with those that are identical on two stores.

        The copies are tried one at a time, because each attempt needs 128 MiB.
        """
        lone = 0
        for holders, body in sorted(self._distinct_copies(), key=lambda each: -each[0]):
            if body not in self.tried and (holders >= QUORUM or lone < _MAX_SINGLE_STORE_COPIES):
                try:
                    self.tried[body] = await asyncio.to_thread(wrapped_keys.unwrap, body, self.opener)
                except ThreefoldError as error:
                    self.tried[body] = error
            by_store = self.tried.get(body)
            lone += holders < QUORUM and isinstance(by_store, WrongOpener) and not isinstance(by_store, UnsuitedOpener)

    def _distinct_copies(self) -> Iterator[tuple[int, bytes]]:
        """Yield each distinct body of each wrapped key as a pair: the number of stores with it, and the body."""
        for by_store in self.answers.values():
            there = [body for body in by_store.values() if isinstance(body, bytes)]
            yield from ((there.count(body), body) for body in dict.fromkeys(there))

    @property
    def _opened(self) -> list[Keyring]:
        """Return the keyrings of the copies that have opened so far."""
        return [each for each in self.tried.values() if isinstance(each, Keyring)]

    @property
    def done(self) -> bool:
        """Return whether no answer of the remaining stores could change the result."""
        if self._opened:
            return all(
                any(isinstance(body, bytes) for body in by_store.values()) or not _unanswered(by_store)
                for by_store in self.answers.values()
            )
        return all(self._refused(by_store) or not _unanswered(by_store) for by_store in self.answers.values())

    def _refused(self, by_store: Mapping[str, bytes | Gone | Unknown]) -> WrongOpener | None:
        """Return the error for a copy that is identical on two stores and does not open; None if there is none."""
        there = [body for body in by_store.values() if isinstance(body, bytes)]
        for body in there:
            answer = self.tried.get(body)
            if isinstance(answer, WrongOpener) and there.count(body) >= QUORUM:
                return answer
        return None

    def result(self) -> Keyring:
        """Return one keyring with all master keys that were opened. If none was, raise the most telling error."""
        if found := self._opened:
            found.sort(key=lambda keyring: (-len(keyring.ids), keyring.ids))
            return Keyring(*dict.fromkeys(master for keyring in found for master in keyring.masters()))
        failed = [error for key, by_store in self.answers.items() for error in self._errors_for(key, by_store)]
        # The opener may belong to a damaged copy: then report the damage, and not a wrong passphrase.
        graver = [error for error in failed if isinstance(error, Damaged | Unavailable)]
        tried = [error for error in failed if not isinstance(error, UnsuitedOpener)]
        raise (graver or tried or failed)[0]

    def _errors_for(self, key: str, by_store: Mapping[str, bytes | Gone | Unknown]) -> Iterator[ThreefoldError]:
        """Yield the errors that explain to the user why the wrapped key under ``key`` did not open."""
        if refused := self._refused(by_store):
            yield refused
            return
        errors = [self.tried.get(body) for body in by_store.values() if isinstance(body, bytes)]
        silent, damaged = _unanswered(by_store), [error for error in errors if isinstance(error, Damaged)]
        why = "; ".join(f"{name}: {reason}" for name, reason in sorted(silent.items()))
        for wrong in (error for error in errors if isinstance(error, WrongOpener)):
            if silent and not isinstance(wrong, UnsuitedOpener):
                yield WrongOpener(
                    wrong.message,
                    hint=f"check it; or this copy is bad and a store that does not answer has a good one ({why})",
                )
            else:
                yield wrong
        if damaged:
            yield Damaged(f"{key}: {damaged[0].message}", hint="use the key file, the shares or the passphrase instead")
        elif not errors and silent:
            yield Unavailable(f"cannot read {key} ({why})", hint="run the command again when the stores answer")
        elif not errors:
            yield NotFound(f"{key} was deleted in the meantime", hint="run the command again")


def _unanswered(by_store: Mapping[str, bytes | Gone | Unknown]) -> dict[str, str]:
    """Return the stores that have not answered the read of a wrapped key, each with the reason."""
    return {name: answer.reason for name, answer in by_store.items() if isinstance(answer, Unknown)}
