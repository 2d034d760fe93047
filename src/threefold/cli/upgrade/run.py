"""`threefold upgrade`: the steps of an upgrade of Threefold or of the protected PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any, Final

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.terminal_format import facts_table, moment, table
from threefold.cli.upgrade.options import AcceptOptions, BeginOptions, FinishOptions, ForgetOptions, UpgradeCheckOptions
from threefold.features.managed_database.source_wiring import has_copy_ended
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.features import Feature
from threefold.kernel.output.remedy import Remedy
from threefold.kernel.postgres_versions import MAJORS
from threefold.kernel.version import version
from threefold.postgres.known_build import require_known_programs
from threefold.protect.components import Components, active_site_reader
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.leader.production_choice import missing_take_over
from threefold.protect.primary.commit_wait import guard_stands_in
from threefold.protect.registry.known_processes import COMMANDS, KnownProcess, lacking
from threefold.protect.registry.registration import register
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, write_notice
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.upgrade import upgrade_rules
from threefold.upkeep.upgrade.observe import situation_of, until_recoverable
from threefold.upkeep.upgrade.steps import (
    COPY_AGAIN,
    RELEASE_SOURCE,
    WITHOUT_WAIT,
    UpgradeStep,
    dump_steps,
    postgresql_steps,
    threefold_steps,
)
from threefold.upkeep.upgrade.upgrade_rules import Situation, Stage

_FINISH_TIMEOUT_S: Final = 45.0
_FINISH_POLL_S: Final = 1.0


def _check_facts(seen: Situation, to_major: int, programs: Mapping[int, str | None]) -> dict[str, Any]:
    """Return the JSON of `upgrade check`. ``programs`` has the release that this host has of each major version."""
    return {
        "threefold": {
            "version": version(),
            "processes": [_process_facts(each) for each in seen.processes],
            "held_back": _held_back(seen.processes),
            "steps": [asdict(step) for step in threefold_steps(seen.processes, version())],
        },
        "postgresql": {
            "version": seen.primary and seen.primary.version,
            "error": seen.primary_error or None,
            "protected_major": seen.stored.major or None,
            "to": to_major or seen.notice.to_major or None,
            "stage": seen.stage,
            "since": seen.notice.since or None,
            "programs": programs,
            "steps": [asdict(step) for step in postgresql_steps(seen, to_major)],
            "dump_steps": [asdict(step) for step in dump_steps(seen, to_major)],
        },
    }


def _process_facts(process: KnownProcess) -> dict[str, Any]:
    known = {name: getattr(process, name) or None for name in ("name", "role", "host", "version", "seen")}
    return {**known, "running": process.running, "features": sorted(process.features)}


def _held_back(processes: Sequence[KnownProcess]) -> dict[str, list[str]]:
    return {feature: names for feature in Feature if (names := lacking(processes, feature))}


def _check_lines(seen: Situation, to_major: int, programs: Mapping[int, str | None]) -> Iterator[RenderableType]:
    """Yield the text of `upgrade check`, for the same arguments as `_check_facts`."""
    yield _processes(seen.processes)
    own = threefold_steps(seen.processes, version())
    if held := _held_back(seen.processes):
        yield Text.assemble(("Held back: ", "yellow"), ", ".join(held))
    if own:
        yield from _steps(own, first=1)
        yield "For a process that is retired: threefold upgrade forget PROCESS"
    else:
        yield "[green]Every process has this version.[/]"
    yield ""
    yield _postgresql(seen, programs)
    yield ""
    if seen.stage is not Stage.IDLE or (seen.copy_ended and not to_major):
        yield "Remaining steps:"
    else:
        yield f"To upgrade to {to_major}:" if to_major else "For a minor upgrade (for a major one, add --to MAJOR):"
    yield from _steps(postgresql_steps(seen, to_major), first=len(own) + 1)
    if by_dump := dump_steps(seen, to_major):
        yield ""
        yield "With dump and restore in place of pg_upgrade, as pg_upgradecluster does it:"
        yield from _steps(by_dump, first=1)


def _processes(processes: Sequence[KnownProcess]) -> Table:
    rows = table("process", "version", "last seen", title=f"Threefold {version()}", spare=("last seen",))
    for each in processes:
        seen = "running" if each.running else _time(each.seen) if each.seen else "unknown"
        rows.add_row(each.name, each.version or "earlier", seen)
    return rows


def _postgresql(seen: Situation, programs: Mapping[int, str | None]) -> Table:
    rows = facts_table("PostgreSQL")
    other = ", another cluster than the protected one" if seen.stage is Stage.NOT_ACCEPTED else ""
    rows.add_row(
        "primary", Text(f"{seen.primary.version}{other}" if seen.primary else f"unknown: {seen.primary_error}")
    )
    rows.add_row("snapshots of", ", ".join(map(str, seen.stored.majors)) or "none")
    if programs:
        rows.add_row(
            "programs here", ", ".join(found or f"[yellow]{major} is missing[/]" for major, found in programs.items())
        )
    if seen.notice.in_progress:
        rows.add_row("upgrade", f"in progress since {_time(seen.notice.since)}")
    return rows


def _steps(steps: Sequence[UpgradeStep], *, first: int) -> Iterator[RenderableType]:
    """Number the steps. Their commands stand outside the table, which would break a long one."""
    for number, step in enumerate(steps, first):
        row = facts_table()
        row.add_row(f"{number:>2}.", Text(step.text))
        yield row
        yield from (f"       [cyan]{escape(line)}[/]" for line in (step.command, *step.settings) if line)


def _time(text: str) -> str:
    return moment(datetime.fromisoformat(text))


async def check(given: UpgradeCheckOptions) -> None:
    to_major = _supported(given.to)
    async with given.open("upgrade") as parts:
        await register(COMMANDS, parts.stores, parts.keyring, parts.clock)  # before the list is read
        seen = await situation_of(parts, detailed=True)
        if seen.has_source and seen.primary is not None:
            site = (await active_site_reader(parts)()).site
            seen = replace(seen, copy_ended=await has_copy_ended(parts.settings, site))
        _supported(seen.primary.major if seen.primary else None)
        upgrade_rules.check_target(seen, to_major)
        await _require_known_build(parts, to_major)
        majors = sorted({*seen.stored.majors, to_major, seen.notice.to_major} - {0})
        programs = {major: _installed(parts, major) for major in majors}
    given.output.result(_check_facts(seen, to_major, programs), *_check_lines(seen, to_major, programs))


async def begin(given: BeginOptions) -> None:
    refuse_on_copy(given.settings, "upgrade begin")
    to_major = _supported(given.to)
    async with given.open("upgrade") as parts:
        seen = await situation_of(parts)
        notice = upgrade_rules.begin(seen, to_major, _now(parts))
        await _require_known_build(parts, to_major)
        await _write(given, parts, notice)
    if seen.primary is not None and not seen.primary.streams:
        given.output.warn(
            "no protection service streams from the primary: start `threefold protect` before you stop it"
        )
    if seen.has_source and notice.to_major:
        given.output.warn(RELEASE_SOURCE.text)
    how = " by hand" if seen.has_hook else ", also by pg_upgradecluster,"
    for_dump = [f"A restore of a dump{how} hangs unless you set:", f"  {WITHOUT_WAIT}"]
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
        primary = upgrade_rules.writable_primary(seen)
        _supported(primary.major)
        notice = upgrade_rules.accept(seen, _now(parts), back=given.back, force=given.force)
        await _write(given, parts, notice)
        for problem in primary.lasting_exceptions:
            output.warn(Remedy(problem.text, "; hint: ", problem.remedy))
        part = seen.stored.part + 1 if notice.ends(seen.stored.part) else seen.stored.part
        if waits and (command := await missing_take_over(parts)):
            output.warn(escape(f"this replaced server stays unprotected until it takes over\nhint: {command}"))
        with output.progress() as progress:
            if waits:
                vault = Vault(parts.stores, parts.keyring, parts.clock)
                await until_recoverable(vault, primary.system_identifier, part, progress)
        # A person who has announced no upgrade has no pause to end.
        finishes = waits and seen.predecessor is not None and not seen.notice.in_progress
        if finishes:
            try:
                after = await _finish(given, parts, force=False)
                if after.primary and guard_stands_in(after.primary.problems):
                    output.note("saves wait for the stores again as soon as these have kept up for a short time")
            except (Refused, Unavailable) as error:
                output.warn(escape(f"cannot finish the upgrade yet: {error.message}"))
                finishes = False
    state = "can be recovered from the stores" if waits else "its saves wait for its first snapshot"
    output.result(
        {"version": primary.version, "system_identifier": primary.system_identifier, "recoverable": waits},
        f"PostgreSQL {primary.version} is accepted, and {state}.",
        *(() if finishes else ["Next: threefold upgrade finish"]),
    )


async def finish(given: FinishOptions) -> None:
    refuse_on_copy(given.settings, "upgrade finish")
    async with given.open("upgrade") as parts:
        seen = await _finish(given, parts, force=given.force)
    finished = seen.notice.in_progress
    text = "The upgrade is finished, and fail-over is no longer paused." if finished else "No upgrade is in progress."
    given.output.result({"finished": finished, "version": seen.primary and seen.primary.version}, text)


async def _finish(given: KeyOptions, parts: Components, *, force: bool) -> Situation:
    """Wait until the upgrade may end, and record its end. Returns the situation before that."""
    deadline = parts.clock.monotonic() + _FINISH_TIMEOUT_S
    reported = ""
    while True:
        seen = await situation_of(parts)
        _supported(seen.primary.major if seen.primary and not force else None)
        try:
            # Without an upgrade the notice is written too: an interrupted command may have reached one store only.
            notice = upgrade_rules.finish(seen, force=force or not seen.notice.in_progress)
            break
        except Unavailable as error:
            if parts.clock.monotonic() > deadline:
                hint = f"{error.hint}; to finish anyway: threefold upgrade finish --force"
                raise Unavailable(error.message, hint=hint) from None
            if error.message != reported:
                reported = error.message
                given.output.note(f"waiting: {reported}")
            await parts.clock.sleep(_FINISH_POLL_S)
    await _write(given, parts, notice)
    if seen.has_source and seen.stage is Stage.READY:
        given.output.warn(f"the new cluster does not continue the copy of the managed database: {COPY_AGAIN.command}")
    return seen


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
            f"{store} did not record this step; when it answers again, the protection service or "
            f"`threefold store repair {store}` copies it"
        )


def _now(parts: Components) -> str:
    return parts.clock.now().isoformat(timespec="seconds")


async def _require_known_build(parts: Components, major: int) -> None:
    """Refuse an upgrade to programs of this host whose formats are unknown, while the old cluster still runs."""
    if major and _installed(parts, major):
        await require_known_programs(parts.binaries(major))


def _installed(parts: Components, major: int) -> str | None:
    try:
        return parts.binaries(major).version
    except ThreefoldError:
        return None
