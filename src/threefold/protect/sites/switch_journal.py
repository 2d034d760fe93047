"""The journal of switches: which switches were ordered, their steps, and which site is active.

The format of a step is in switch_steps.py, the consensus on it in step_consensus.py. The journal holds no leases: an
entry stays valid until a newer switch supersedes it. A process that reaches fewer than two stores gets Unavailable and
must not act.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import Refused, Unavailable
from threefold.protect.sites.step_consensus import Decided, DecisionStores, Void, decide, read_switches
from threefold.protect.sites.switch_steps import (
    Active,
    StepKind,
    Switch,
    Switches,
    SwitchStep,
    encode,
    key_of,
    may_follow,
)
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.requests import Procedure
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore

TIMEOUT_S: Final = 10.0

T = TypeVar("T")


class SwitchJournal:
    """The journal of one system. Decided steps are cached, so reading again fetches only the keys after them."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        *,
        primary_site: str,
        by: str = "",
        timeout_s: float = TIMEOUT_S,
        membership: Membership = INITIAL_MEMBERSHIP,
        after_switch: int = 0,
    ) -> None:
        """Prepare access to the journal in ``stores``, without sending a request.

        ``primary_site`` is the site that is active before the first switch. ``by`` is recorded as the author of
        proposed steps. ``timeout_s`` limits one operation. ``membership`` is the membership from which ``stores`` come.
        A recovery has replaced the primaries of the switches up to the number ``after_switch``.
        """
        self._deciders = DecisionStores(tuple(stores), keyring, membership.generation)
        self._membership = membership
        self._stores = stores
        self._next_asked = list(stores)
        self._driver = Driver(stores, clock)
        self._keyring = keyring
        self._clock = clock
        self.primary_site = primary_site
        self._by = by
        self._timeout_s = timeout_s
        self._after_switch = after_switch
        self._known = Switches()

    async def read(self) -> Switches:
        """Read all switches with their decided steps from a quorum of the stores.

        Raises Unavailable without two stores: the state is then unknown, and the caller must not act. Raises
        StoreReplacedError if the membership of the stores has changed.
        """
        found = await self._run(read_switches(self._deciders, self._known))
        self._known = found
        return replace(found, after_switch=self._after_switch)

    async def seems_newest(self, number: int) -> bool:
        """Tell cheaply whether switch ``number`` still seems to be the newest: two stores have no later order.

        This takes two requests, and `read` takes nine. A decided order is on one of any two stores, unless that store
        was emptied or replaced. So the answer may only postpone a `read`, and no decision may depend on it.
        """
        key, asked = key_of(number + 1, 0), self._next_asked[:QUORUM]
        stores = {name: self._stores[name] for name in asked}
        answers = await answers_before_deadline(stores, lambda store: store.read(key))
        absent = [name for name in asked if answers.get(name) is ABSENT]
        self._next_asked.sort(key=lambda name: name in asked and name not in absent)  # the third replaces a failing one
        return len(absent) >= QUORUM

    async def active(self) -> Active:
        """Read which site is active, and whether a switch is under way. Raises Unavailable without two stores."""
        return (await self.read()).active(self.primary_site)

    async def order(
        self,
        *,
        to: str,
        reason: str,
        evidence: tuple[str, ...] = (),
        planned: bool = False,
        **more: Any,
    ) -> Switch:
        """Order a switch to the site ``to`` and return it, or return the switch to that site that is under way.

        ``more`` holds further facts for the step ``ordered``. Raises Refused if a switch to another site is under way
        or ``to`` is active already, and Unavailable without two stores.
        """
        while True:
            switches = await self.read()
            active = switches.active(self.primary_site)
            if active.under_way and active.switch is not None:
                if active.switch.target == to:
                    return active.switch
                raise Refused(
                    f"switch {active.switch_number} to {active.switch.target} is under way ({active.step})",
                    hint="wait for it, or abandon it: threefold failover --abandon",
                )
            if active.site == to:
                raise Refused(f"{to} is the active site already", hint="see `threefold status`")
            facts = {
                "to": to,
                "source": active.site,
                "reason": reason,
                "evidence": list(evidence),
                "planned": planned,
                **more,
            }
            number, k = active.switch_number + 1, 0
            step = self._step(StepKind.ORDERED, 0.0, facts)
            while (decided := await self._decide(number, k, step)) is None:
                k += 1
            if decided:
                return await self._read_switch(number)

    async def propose(self, switch: Switch, kind: StepKind, **facts: Any) -> Switch:
        """Propose the next step of ``switch``, and return the switch with the step that was decided.

        The decided step may be another process's. The caller checks ``returned.last``: an ``abandoned`` step ends the
        switch. Raises Unavailable, and Refused if a later switch has taken over.
        """
        while True:
            current = await self._read_switch(switch.number)
            self._known.check_not_superseded(current)
            if current.step(kind) is not None or kind not in may_follow(current.last.kind):
                return current
            step = self._step(kind, self._since(current), facts)
            if await self._decide(current.number, current.next_k, step):
                # A decided step never changes, so the next read begins after it.
                decided = Switch(current.number, (*current.steps, step), current.next_k + 1)
                self._known = Switches(tuple(decided if each == current else each for each in self._known.all))

    async def abandon(self, number: int, why: str) -> Switch:
        """Abandon a switch that has not reached ``promoting``. Raises Refused if it has."""
        current = await self.propose(await self._read_switch(number), StepKind.ABANDONED, why=why)
        if not current.abandoned:
            raise Refused(
                f"switch {number} cannot be abandoned: {current.target} is active already",
                hint="wait until the switch has completed, then switch back: threefold failback",
            )
        return current

    async def _read_switch(self, number: int) -> Switch:
        """Read the journal again, and return the switch with this number. Raises Refused if there is none."""
        switches = await self.read()
        found = next((each for each in switches.all if each.number == number), None)
        if found is None:
            raise Refused(f"switch {number} not found", hint="see `threefold status`")
        return found

    async def _decide(self, number: int, k: int, step: SwitchStep) -> bool | None:
        """Propose ``step`` under the key with index ``k`` of switch ``number``, and return whether it has won.

        Returns False if a competing step was decided there, and None if the key is void, so that the next key is
        needed.
        """
        key = key_of(number, k)
        body = encode(step, key, self._keyring, nonce_from(self._clock.new_id()))
        match await self._run(decide(self._deciders, key, body)):
            case Decided(decided):
                return decided == body
            case Void():
                return None

    async def _run(self, procedure: Procedure[T]) -> T:
        """Run a procedure of step_consensus.py against the stores, within the journal's time limit.

        While a store is being replaced, the Unavailable error gets a hint that explains which stores are required.
        """
        try:
            return await self._driver.run(procedure, timeout_s=self._timeout_s)
        except Unavailable as error:
            if not self._membership.is_joint:
                raise
            raise Unavailable(
                error.message,
                hint="while a store is being replaced, both remaining stores are required; if both answer "
                "(threefold store status) and this error persists, they disagree: cancel the replacement with "
                f"`threefold store replace {self._membership.leaving} --abandon`",
            ) from None

    def _step(self, kind: StepKind, seconds: float, facts: Mapping[str, Any]) -> SwitchStep:
        """Build a step to propose, with this process as its author and the current time. Facts of None are omitted."""
        at = self._clock.now().isoformat(timespec="milliseconds")
        made = SwitchStep(kind, self._by, at, round(seconds, 3), {})
        # Convert the facts to the types that JSON returns, so that the step compares equal to a stored one.
        return replace(made, facts={name: _json_value(value) for name, value in facts.items() if value is not None})

    def _since(self, switch: Switch) -> float:
        """Return the seconds since ``switch`` was ordered, for display and never for a decision.

        The two times come from wall clocks that may be on different machines.
        """
        return max(0.0, (self._clock.now() - datetime.fromisoformat(switch.order.at)).total_seconds())


def _json_value(value: Any) -> Any:
    """Convert a fact to what JSON would return for it: a tuple becomes a list, and an LSN or other object text."""
    if isinstance(value, bool | float | str) or value is None:
        return value
    if type(value) is int:
        return value
    if isinstance(value, list | tuple):
        return [_json_value(each) for each in value]
    if isinstance(value, dict):
        return {name: _json_value(each) for name, each in value.items()}
    return str(value)
