"""`threefold upgrade`: the steps of an upgrade of Threefold or of the protected PostgreSQL."""

from __future__ import annotations

from typing import Final

from rich.markup import escape

from threefold.cli.shared.options import KeyOptions
from threefold.cli.upgrade import view as upgrade_view
from threefold.cli.upgrade.options import AcceptOptions, BeginOptions, CheckOptions, FinishOptions, ForgetOptions
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.postgres_versions import MAJORS
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.leader.production_choice import missing_take_over
from threefold.protect.primary.commit_wait import Effect, effect_of
from threefold.protect.registry.known_processes import COMMANDS
from threefold.protect.registry.registration import register
from threefold.settings.components import Components
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, write_notice
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.upgrade import rules
from threefold.upkeep.upgrade.observe import until_recoverable
from threefold.upkeep.upgrade.situation import Stage
from threefold.upkeep.upgrade.steps import COPY_AGAIN, RELEASE_SOURCE, WITHOUT_WAIT
from threefold.upkeep.upgrade.upgrade_wiring import situation_of

_FINISH_TIMEOUT_S: Final = 45.0
_FINISH_POLL_S: Final = 1.0


async def check(given: CheckOptions) -> None:
    to_major = _supported(given.to)
    async with given.open("upgrade") as parts:
        await register(COMMANDS, parts.stores, parts.keyring, parts.clock)  # before the list is read
        seen = await situation_of(parts, detailed=True)
        _supported(seen.primary.major if seen.primary else None)
        rules.check_target(seen, to_major)
        majors = sorted({*seen.stored.majors, to_major, seen.notice.to_major} - {0})
        programs = {major: _installed(parts, major) for major in majors}
    given.output.result(upgrade_view.facts(seen, to_major, programs), *upgrade_view.report(seen, to_major, programs))


async def begin(given: BeginOptions) -> None:
    refuse_on_copy(given.settings, "upgrade begin")
    to_major = _supported(given.to)
    async with given.open("upgrade") as parts:
        seen = await situation_of(parts)
        notice = rules.begin(seen, to_major, _now(parts))
        await _write(given, parts, notice)
    if seen.primary is not None and not seen.primary.streams:
        given.output.warn("no DRaaS server streams from the primary: start `threefold protect` before you stop it")
    if seen.has_source and notice.to_major:
        given.output.warn(RELEASE_SOURCE.text)
    for_dump = ["A restore of a dump, also by pg_upgradecluster, hangs unless you set:", f"  {WITHOUT_WAIT}"]
    given.output.result(
        {"since": notice.since, "to": notice.to_major or None},
        "The upgrade is announced, and automatic fail-over is paused.",
        f"When PostgreSQL runs again: threefold upgrade {'accept' if notice.to_major else 'finish'}",
        *(for_dump if notice.to_major else ()),
    )


async def accept(given: AcceptOptions) -> None:
    refuse_on_copy(given.settings, "upgrade accept")
    output, waits = given.output, not given.no_wait
    async with given.open("upgrade") as parts:
        seen = await situation_of(parts)
        primary = rules.writable_primary(seen)
        _supported(primary.major)
        notice = rules.accept(seen, _now(parts), back=given.back, force=given.force)
        await _write(given, parts, notice)
        for problem in primary.problems:
            if effect_of(problem) is Effect.UNCONFIRMED:
                output.warn(f"{problem.text}; hint: {problem.remedy}")
        part = seen.stored.part + 1 if notice.ends(seen.stored.part) else seen.stored.part
        if waits and (command := await missing_take_over(parts)):
            output.warn(escape(f"this replaced server stays unprotected until it takes over\nhint: {command}"))
        with output.progress() as progress:
            if waits:
                vault = Vault(parts.stores, parts.keyring, parts.clock)
                await until_recoverable(vault, primary.system_identifier, part, progress)
    state = "can be recovered from the stores" if waits else "is unprotected until its first snapshot"
    output.result(
        {"version": primary.version, "system_identifier": primary.system_identifier, "recoverable": waits},
        f"PostgreSQL {primary.version} is accepted, and {state}.",
        "Next: threefold upgrade finish",
    )


async def finish(given: FinishOptions) -> None:
    refuse_on_copy(given.settings, "upgrade finish")
    async with given.open("upgrade") as parts:
        deadline, reported = parts.clock.monotonic() + _FINISH_TIMEOUT_S, ""
        while True:
            seen = await situation_of(parts)
            _supported(seen.primary.major if seen.primary and not given.force else None)
            try:
                # Without an upgrade the notice is written too: an interrupted command may have reached one store only.
                notice = rules.finish(seen, force=given.force or not seen.notice.in_progress)
                break
            except Unavailable as error:
                if parts.clock.monotonic() > deadline:
                    raise Unavailable(error.message, hint=f"{error.hint}; to finish anyway, add --force") from None
                if error.message != reported:
                    reported = error.message
                    given.output.note(f"waiting: {reported}")
                await parts.clock.sleep(_FINISH_POLL_S)
        await _write(given, parts, notice)
    finished = seen.notice.in_progress
    if seen.has_source and seen.stage is Stage.READY:
        given.output.warn(f"the new cluster does not continue the copy of the managed database: {COPY_AGAIN.command}")
    text = "The upgrade is finished, and fail-over is no longer paused." if finished else "No upgrade is in progress."
    given.output.result({"finished": finished, "version": seen.primary and seen.primary.version}, text)


async def forget(given: ForgetOptions) -> None:
    refuse_on_copy(given.settings, "upgrade forget")
    async with given.open("upgrade") as parts:
        left = await parts.registry.forget(given.name, force=given.force)
    for store in left:
        given.output.warn(f"{store} did not remove it: run this again when {store} answers")
    given.output.result({"forgotten": given.name, "left_on": left}, f"{given.name} is removed from the processes.")


def _supported(major: int | None) -> int:
    if major is not None and major not in MAJORS:
        raise BadInput(
            f"PostgreSQL {major} is not supported: this version of Threefold knows {MAJORS[0]} to {MAJORS[-1]}",
            hint="for a newer PostgreSQL, upgrade Threefold first"
            if major > MAJORS[-1]
            else "name a major version that is newer than the protected one",
        )
    return major or 0


async def _write(given: KeyOptions, parts: Components, notice: UpgradeNotice) -> None:
    _, missed = await write_notice(parts.stores, parts.keyring, parts.clock, notice)
    for store in missed:
        given.output.warn(
            f"{store} did not record this step; when it answers again, the DRaaS server or "
            f"`threefold store repair {store}` copies it"
        )


def _now(parts: Components) -> str:
    return parts.clock.now().isoformat(timespec="seconds")


def _installed(parts: Components, major: int) -> str | None:
    try:
        return parts.binaries(major).version
    except ThreefoldError:
        return None
