"""`threefold upgrade`: the steps of an upgrade of Threefold or of the protected PostgreSQL."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Annotated, Final

import typer

from threefold.assembly.bootstrap.components import Components, open_parts
from threefold.assembly.bootstrap.upgrade import situation_of
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.upgrade import view as upgrade_view
from threefold.engine.health.commit_wait import Effect
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.postgres_versions import MAJORS
from threefold.operations.upgrade import rules
from threefold.operations.upgrade.observe import until_recoverable
from threefold.operations.upgrade.processes import COMMANDS
from threefold.operations.upgrade.registration import register
from threefold.operations.upgrade.situation import Stage
from threefold.operations.upgrade.steps import COPY_AGAIN, RELEASE_SOURCE
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, write_notice
from threefold.storage.vault.chunk_store import Vault

app = typer.Typer(no_args_is_help=True)

_FINISH_TIMEOUT_S: Final = 45.0
_FINISH_POLL_S: Final = 1.0

ToMajor = Annotated[
    int | None,
    typer.Option("--to", help="PostgreSQL's new major version. Without it: a minor upgrade.", metavar="MAJOR"),
]


@app.command()
@opens_the_stores
def check(given: KeyOptions, to: ToMajor = None) -> None:
    """Show the versions of Threefold and PostgreSQL, and what to do in which order.

    Run it with the newest version of Threefold that you have. During an upgrade it lists the remaining steps.

    [bold]Example:[/] threefold upgrade check --to 18
    """
    execute(_check(given, _supported(to)), given.output)


@app.command()
@opens_the_stores
def begin(given: KeyOptions, to: ToMajor = None) -> None:
    """Announce that PostgreSQL will be stopped for an upgrade.

    Until `threefold upgrade finish`, no agent fails over or starts PostgreSQL, and `threefold status` says so.

    [bold]Example:[/] threefold upgrade begin --to 18
    """
    execute(_begin(given, _supported(to)), given.output)


@app.command()
@opens_the_stores
def accept(
    given: KeyOptions,
    back: Annotated[bool, typer.Option("--back", help="Go back to a cluster that was protected before.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Accept a cluster that pg_upgrade did not make.")] = False,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Do not wait for the first snapshot.")] = False,
) -> None:
    """After pg_upgrade: protect the new cluster in place of the old one.

    The DRaaS server continues the log for the cluster at the primary's address, and takes its first snapshot. Earlier
    moments stay recoverable. After an interruption, run the command again.

    [bold]Example:[/] threefold upgrade accept
    """
    execute(_accept(given, back=back, force=force, waits=not no_wait), given.output)


@app.command()
@opens_the_stores
def finish(
    given: KeyOptions,
    force: Annotated[bool, typer.Option("--force", help="Finish although the primary is not protected.")] = False,
) -> None:
    """Verify that the primary is protected, and resume automatic fail-over.

    This also ends an upgrade that was given up.

    [bold]Example:[/] threefold upgrade finish
    """
    execute(_finish(given, force=force), given.output)


@app.command()
@opens_the_stores
def forget(
    given: KeyOptions,
    name: Annotated[str, typer.Argument(help="The name that `threefold upgrade check` shows.", metavar="PROCESS")],
    force: Annotated[bool, typer.Option("--force", help="Do not check whether it runs: for a lost host.")] = False,
) -> None:
    """Remove a retired process, so that it holds no new format back.

    Stop it first. A service that runs is refused, and so is one that has registered from another host within the
    last 15 minutes.

    [bold]Example:[/] threefold upgrade forget sentinel@office
    """
    execute(_forget(given, name, force=force), given.output)


def _supported(major: int | None) -> int:
    if major is not None and major not in MAJORS:
        raise BadInput(
            f"PostgreSQL {major} is not supported: this version of Threefold knows {MAJORS[0]} to {MAJORS[-1]}",
            hint="for a newer PostgreSQL, upgrade Threefold first"
            if major > MAJORS[-1]
            else "name a major version that is newer than the protected one",
        )
    return major or 0


def _open(given: KeyOptions) -> AbstractAsyncContextManager[Components]:
    return open_parts(given.settings(), opener=given.opener(), ask=ask_opener, verb="upgrade")


async def _write(given: KeyOptions, parts: Components, notice: UpgradeNotice) -> None:
    _, missed = await write_notice(parts.stores, parts.keyring, parts.clock, notice)
    for store in missed:
        given.output.warn(
            f"{store} did not record this step; when it answers again, the DRaaS server or "
            f"`threefold store repair {store}` copies it"
        )


def _now(parts: Components) -> str:
    return parts.clock.now().isoformat(timespec="seconds")


async def _check(given: KeyOptions, to_major: int) -> None:
    async with _open(given) as parts:
        await register(COMMANDS, parts.stores, parts.keyring, parts.clock)  # before the list is read
        seen = await situation_of(parts, detailed=True)
        _supported(seen.primary.major if seen.primary else None)
        rules.check_target(seen, to_major)
        majors = sorted({*seen.stored.majors, to_major, seen.notice.to_major} - {0})
        programs = {major: _installed(parts, major) for major in majors}
    given.output.result(upgrade_view.facts(seen, to_major, programs), *upgrade_view.report(seen, to_major, programs))


def _installed(parts: Components, major: int) -> str | None:
    try:
        return parts.binaries(major).version
    except ThreefoldError:
        return None


async def _begin(given: KeyOptions, to_major: int) -> None:
    async with _open(given) as parts:
        seen = await situation_of(parts)
        notice = rules.begin(seen, to_major, _now(parts))
        await _write(given, parts, notice)
    if seen.primary is not None and not seen.primary.streams:
        given.output.warn("no DRaaS server streams from the primary: start `threefold protect` before you stop it")
    if seen.has_source and notice.to_major:
        given.output.warn(RELEASE_SOURCE.text)
    given.output.result(
        {"since": notice.since, "to": notice.to_major or None},
        "The upgrade is announced, and automatic fail-over is paused.",
        f"When PostgreSQL runs again: threefold upgrade {'accept' if notice.to_major else 'finish'}",
    )


async def _accept(given: KeyOptions, *, back: bool, force: bool, waits: bool) -> None:
    output, progress = given.output, given.output.progress()
    async with _open(given) as parts:
        seen = await situation_of(parts)
        primary = rules.writable_primary(seen)
        _supported(primary.major)
        notice = rules.accept(seen, _now(parts), back=back, force=force)
        await _write(given, parts, notice)
        for problem in primary.problems:
            if problem.effect is Effect.UNCONFIRMED:
                output.warn(f"{problem.text}; hint: {problem.hint}")
        part = seen.stored.part + 1 if notice.ends(seen.stored.part) else seen.stored.part
        try:
            if waits:
                vault = Vault(parts.stores, parts.keyring, parts.clock)
                await until_recoverable(vault, primary.system_identifier, part, progress)
        finally:
            output.finish(progress)
    state = "can be recovered from the stores" if waits else "is unprotected until its first snapshot"
    output.result(
        {"version": primary.version, "system_identifier": primary.system_identifier, "recoverable": waits},
        f"PostgreSQL {primary.version} is accepted, and {state}.",
        "Next: threefold upgrade finish",
    )


async def _finish(given: KeyOptions, *, force: bool) -> None:
    async with _open(given) as parts:
        deadline, reported = parts.clock.monotonic() + _FINISH_TIMEOUT_S, ""
        while True:
            seen = await situation_of(parts)
            _supported(seen.primary.major if seen.primary and not force else None)
            try:
                # Without an upgrade the notice is written too: an interrupted command may have reached one store only.
                notice = rules.finish(seen, force=force or not seen.notice.in_progress)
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


async def _forget(given: KeyOptions, name: str, *, force: bool) -> None:
    async with _open(given) as parts:
        left = await parts.registry.forget(name, force=force)
    for store in left:
        given.output.warn(f"{store} did not remove it: run this again when {store} answers")
    given.output.result({"forgotten": name, "left_on": left}, f"{name} is removed from the processes.")
