"""`threefold store replace` without a URL: follows, tests or abandons the replacement that the settings describe.

The DRaaS server carries out the replacement (protect/leader/store_replacement.py). This command can be interrupted and
run again at any time.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from rich.markup import escape

from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.cli.store.options import ReplaceOptions
from threefold.health.checks.site_stores import site_finding
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import duration, size
from threefold.protect.components import Components
from threefold.protect.leader.fill import AHEAD
from threefold.protect.leader.store_replacement import HAS_LOG_HINT, change_membership, membership_in_log
from threefold.protect.reports.leader_beacon import SILENCE_S, LeaderStatus, StoreLine
from threefold.protect.reports.wake_up import current_leader
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.no_credentials import keys_to_enter, replace_command
from threefold.settings.opened_stores import named_stores
from threefold.settings.replacement_mark import end_request, request_replacement
from threefold.settings.sections.sections import Settings, load
from threefold.settings.store_markers import mark_new_member
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import ConfiguredStores, Membership, MembershipChangedError
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import ABSENT, Unknown
from threefold.upkeep.prune.merged_listing import holdings

_POLL_INTERVAL_S: Final = 2.0
_POLLS_PER_COUNT: Final = 5


def replace_as_configured(given: ReplaceOptions) -> None:
    named = named_stores(given.settings)
    if not named.joining or named.leaving != given.store:
        raise BadInput(
            f"no store in these settings replaces {given.store}",
            hint=f"name the new store: {replace_command(given.store)}",
        )
    if given.dry_run and given.abandon:
        raise BadInput("--dry-run and --abandon cannot be combined", hint="use only one of them")
    at_site = site_finding(given.settings)
    if at_site and at_site.is_fault and not given.abandon:
        given.output.warn(escape(f"after this replacement, {at_site.text}\nhint: {at_site.remedy}"))
    _complete_key(given)
    work = _dry_run if given.dry_run else _abandon if given.abandon else _follow
    execute(work(given, named), given.output)


def _complete_key(given: ReplaceOptions) -> None:
    """Get the new store's key, unless it is in files already."""
    store = next(each for each in given.settings.store if each.replaces)
    has_variables = any(each.startswith("env:") for each in store.references.values())
    if keys_to_enter(given.settings, store) or (has_variables and not given.abandon):
        from threefold.cli.store.new_key import complete_new_store  # noqa: PLC0415 - a slow import

        if complete_new_store(given.config, given.settings, dialogue_of_process(), given.output):
            given.settings = load(given.config)


def stage(named: ConfiguredStores, membership: Membership) -> str:
    """The stage of the replacement: ``filling``, ``joint``, ``replaced`` or ``abandoned``.

    Raises Refused if the settings lack a store of the membership.
    """
    voters = named.voters(membership)
    if membership.is_joint:
        return "joint"
    if named.joining in voters:
        return "replaced"
    return "abandoned" if membership.leaving == named.joining else "filling"


async def _prepare(given: ReplaceOptions, parts: Components, named: ConfiguredStores) -> None:
    in_log = partial(membership_in_log, parts.stores, parts.keyring, parts.clock, parts.membership)
    if await mark_new_member(parts.settings, parts.all_stores[named.joining], in_log):
        given.output.note(f"the folder of {named.joining} now has the marker of a store")


async def _follow(given: ReplaceOptions, named: ConfiguredStores) -> None:
    async with given.open("store") as parts:
        await _prepare(given, parts, named)
        started = parts.clock.monotonic()
        membership = await until_replaced(parts, named, given.output)
        seconds = parts.clock.monotonic() - started
    facts = {
        "stage": "replaced",
        "stores": list(membership.stores),
        "generation": membership.generation,
        "seconds": round(seconds, 1),
    }
    given.output.report(
        facts,
        f"[green]{named.joining} has replaced {named.leaving}[/] (waited {duration(seconds)}).",
        f"Now update the settings on every machine that uses these stores: remove {named.leaving} and `replaces`. "
        "This does it here, and renews the recovery sheet and the recovery file:",
        f"  {escape(finishing_command(given.settings))}",
    )


async def until_replaced(parts: Components, named: ConfiguredStores, output: Output) -> Membership:
    """Have the running DRaaS server make the replacement, and return the new membership. Raises Refused."""
    request_replacement(parts.settings, named.joining)
    with output.progress() as progress:
        membership = await _ReplacementMonitor(parts, named, progress).wait()
    end_request(parts.settings)
    return membership


def finishing_command(settings: Settings) -> str:
    """Return the command that carries the replacement in the settings through to its end."""
    new = next(each for each in settings.store if each.replaces)
    return replace_command(new.replaces or "", str(new.folder or new.url))


class LeaderPulse:
    """Tells a waiting command for how long the leader's beacon has not changed."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._beat = (0, 0)
        self._changed_at = parts.clock.monotonic()

    async def read(self) -> LeaderStatus | None:
        parts = self._parts
        leader = await current_leader(parts.all_stores, parts.keyring, parts.clock)
        if leader is not None and (leader.epoch, leader.beat) != self._beat:
            self._beat, self._changed_at = (leader.epoch, leader.beat), parts.clock.monotonic()
        return leader

    @property
    def silent_s(self) -> float:
        return self._parts.clock.monotonic() - self._changed_at


@dataclass(slots=True)
class _ReplacementMonitor:
    """Polls the stores and shows the progress until the new three stores vote and the new one is complete."""

    parts: Components
    named: ConfiguredStores
    progress: Progress
    last_note: str = ""
    copied_bytes: int = 0
    first_count_at: float | None = None
    first_count_bytes: int = 0

    async def wait(self) -> Membership:
        """Return the new membership. Raises Refused if the replacement was abandoned."""
        parts, polls, pulse = self.parts, 0, LeaderPulse(self.parts)
        while True:
            membership = await _announced_membership(parts)
            reached = stage(self.named, membership)
            if reached == "abandoned":
                raise Refused(
                    f"replacing {self.named.leaving} by {self.named.joining} was abandoned",
                    hint=f"remove {self.named.joining} from the settings; another attempt needs an empty bucket",
                )
            leader = await pulse.read()
            line = next((each for each in leader.stores if each.name == self.named.joining), None) if leader else None
            if reached == "replaced" and line is not None and line.state == "voting":
                return membership
            if pulse.silent_s > SILENCE_S:
                self._note_once("waiting: Threefold is not running. It makes the replacement when it is started")
            elif leader is not None and line is not None:
                self._note_once(_waits_for(line, leader) if reached == "replaced" else f"{line.name}: {line.reason}")
            elif leader is not None and pulse.silent_s > 1 and polls > _POLLS_PER_COUNT:
                self._note_once(
                    f"the protection service runs with older settings: {deployment_of(parts.settings).restart_advice()}"
                )
            if polls % _POLLS_PER_COUNT == 0:
                await self._update_progress()
            polls += 1
            await parts.clock.sleep(_POLL_INTERVAL_S)

    async def _update_progress(self) -> None:
        total, copied = await stored_bytes(self.parts, self.named)
        copied, now = min(copied, total), self.parts.clock.monotonic()
        if self.first_count_at is None:
            self.first_count_at, self.first_count_bytes = now, copied
            self.progress.step("replace-fill", f"filling {self.named.joining}", total=max(total, 1))
        if copied > self.copied_bytes:
            self.progress.advance(copied - self.copied_bytes)
            self.copied_bytes = copied
        if self.first_count_bytes < copied < total:
            rate = (copied - self.first_count_bytes) / max(now - self.first_count_at, 0.001)
            self.progress.note(
                f"{size(copied)} of {size(total)}, {size(int(rate))}/s, {duration((total - copied) / rate)} left"
            )

    def _note_once(self, text: str) -> None:
        if text != self.last_note:
            self.last_note = text
            self.progress.note(text)


def _waits_for(new: StoreLine, leader: LeaderStatus) -> str:
    """Why the new store is not complete, although it votes."""
    if silent := [line.name for line in leader.stores if line.state == "silent"]:
        return f"{new.name} votes, but cannot be completed without an answer from {' and '.join(silent)}"
    return f"{new.name} votes, and is getting the newest entries of the log"


async def _announced_membership(parts: Components) -> Membership:
    """The membership that the stores announce. If too few stores answer, the last known one."""
    try:
        query = newest_announcement(tuple(parts.all_stores), parts.keyring)
        return await Driver(parts.all_stores, parts.clock).run(query, timeout_s=10.0)
    except Unavailable:
        return parts.membership


async def stored_bytes(parts: Components, named: ConfiguredStores) -> tuple[int, int]:
    """The number of bytes in the fullest of the remaining stores, and in the new store."""
    stored: dict[str, int] = {}
    unanswered: dict[str, str] = {}
    for prefix in AHEAD:
        for name, each in (await holdings(parts.all_stores, prefix, parts.clock, unanswered)).items():
            stored[name] = stored.get(name, 0) + each.bytes
    remaining = [stored.get(name, 0) for name in named.stores if name not in {named.leaving, named.joining}]
    return max(remaining), stored.get(named.joining, 0)


async def _dry_run(given: ReplaceOptions, named: ConfiguredStores) -> None:
    async with given.open("store") as parts:
        await _prepare(given, parts, named)
        joining = parts.all_stores[named.joining]
        probed = await probe(joining, parts.clock)
        format_object = await joining.read(object_keys.FORMAT)
        total, copied = await stored_bytes(parts, named)
        current_stage = stage(named, await _announced_membership(parts))
    if not probed.passed:
        hint = format_object.hint if isinstance(format_object, Unknown) else ""
        raise Refused(
            f"{named.joining} cannot be used: {probed.refusal}", hint=hint or "use another bucket or provider"
        )
    if current_stage == "filling" and isinstance(format_object, Unknown):
        raise Refused(f"{named.joining} does not answer: {format_object.reason}", hint=format_object.hint)
    if current_stage == "filling" and format_object is not ABSENT:
        raise Refused(f"{named.joining} already belongs to a log", hint=HAS_LOG_HINT)
    left = max(total - copied, 0)
    facts: dict[str, Any] = {
        "stage": current_stage,
        "leaving": named.leaving,
        "joining": named.joining,
        "bytes": total,
        "bytes_left": left,
        "create_p50_ms": round(probed.create_p50 * 1000, 1),
    }
    given.output.result(
        facts,
        f"{named.joining} passes all tests (a create takes {probed.create_p50 * 1000:.0f} ms). "
        f"{size(left)} must be copied.",
        f"To begin: threefold store replace {named.leaving}",
    )


async def _abandon(given: ReplaceOptions, named: ConfiguredStores) -> None:
    async with given.open("store") as parts:
        # Read the log: if the writer of the last change failed early, the stores do not announce that change.
        membership = await membership_in_log(parts.stores, parts.keyring, parts.clock, parts.membership)
        match stage(named, membership):
            case "replaced":
                raise Refused(
                    f"{named.joining} has already replaced {named.leaving}",
                    hint=f"to go back, replace {named.joining} with an empty store that has a new name",
                )
            case "filling":
                given.output.result(
                    {"stage": "filling", "leaving": named.leaving, "joining": named.joining},
                    f"The new store is still being filled. To cancel, remove {named.joining} from the settings. "
                    f"They must then have {named.leaving}.",
                )
                return
            case "joint":
                try:
                    await change_membership(
                        parts.all_stores, parts.keyring, parts.clock, membership, membership.abandoned()
                    )
                except MembershipChangedError:
                    raise Refused(
                        "the replacement has progressed in the meantime",
                        hint="check `threefold store status`, and run the command again",
                    ) from None
    given.output.result(
        {"stage": "abandoned", "leaving": named.leaving, "joining": named.joining},
        f"The old stores stay in use. Remove {named.joining} from the settings, and start `threefold protect` again: "
        "the one that ran was fenced.",
    )
