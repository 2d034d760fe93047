"""`threefold recover`: restores the database from the stores, and can start it."""

from __future__ import annotations

import shlex
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.table import Table

from threefold.assembly.bootstrap.components import open_parts
from threefold.assembly.bootstrap.drill_identity import system_id
from threefold.assembly.settings.sections import Settings
from threefold.cli.shared import words
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.protected_server import protected_server
from threefold.cli.shared.words import size, span
from threefold.engine.recover.connections import Connections
from threefold.engine.recover.run import RecoveryResult, ServerOptions
from threefold.engine.recover.run import recover as recover_now
from threefold.engine.recover.running_mark import present
from threefold.engine.recover.targets import Target, parse_target
from threefold.kernel.errors import BadInput
from threefold.kernel.malloc import keep_large_blocks
from threefold.kernel.wrapped_keys import Opener

_PHASES = {
    "plan": "find the recovery point",
    "restore": "fetch the snapshot",
    "wal": "fetch the log",
    "replay": "replay, start, promote",
}


@opens_the_stores
def recover(
    given: KeyOptions,
    into: Annotated[Path | None, typer.Option(help="A new or empty folder for the database.", metavar="DIR")] = None,
    to: Annotated[
        str,
        typer.Option(
            help="Recover to: latest, a time with its zone, an LSN, name:RESTORE_POINT, or immediate (the "
            "earliest point after the snapshot).",
            metavar="TARGET",
        ),
    ] = "latest",
    from_store: Annotated[str | None, typer.Option("--from", help="Read this store only.", metavar="STORE")] = None,
    snapshot: Annotated[str | None, typer.Option(help="Start from this snapshot instead of the best one.")] = None,
    start: Annotated[bool, typer.Option("--start", help="Start PostgreSQL and promote it.")] = False,
    port: Annotated[int, typer.Option(help="The port of the recovered server.")] = 5432,
    production: Annotated[
        bool,
        typer.Option(
            "--production",
            help="Replace the old server, even if it still answers: keep its subscriptions, scheduled jobs and "
            "archiving enabled.",
        ),
    ] = False,
    tablespace: Annotated[
        list[str] | None,
        typer.Option(
            help="Put the tablespace with this OID, of the snapshot or the log, in another folder. Can be repeated.",
            metavar="OID=DIR",
        ),
    ] = None,
    wal_dir: Annotated[
        Path | None,
        typer.Option(help="Put the WAL in this new or empty folder, and make pg_wal a link to it.", metavar="DIR"),
    ] = None,
    setting: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            help="With --start: override one of the primary's PostgreSQL settings. Can be repeated.",
            metavar="NAME=VALUE",
        ),
    ] = None,
) -> None:
    """Restore the database from the stores: the last snapshot and every change after it.

    Needs two of the three stores, or one with --from. Nothing in the stores is changed. To continue an interrupted
    recovery, run the same command again.

    While the protected server still works, the result is an isolated copy: its logical subscriptions, scheduled jobs
    and archiving are disabled, and listed.

    [bold]Examples:[/]

    threefold recover --into /srv/crm --start

    threefold recover --to 2026-11-22T10:15:00Z --into /srv/before-the-mistake --start --port 5433
    """
    output = given.output
    target = parse_target(to)
    settings = given.settings()
    folder = into or (settings.path(settings.recovery.data_dir) if settings.recovery.data_dir else None)
    if folder is None:
        raise BadInput("no target directory", hint="add --into DIR, or set [recovery] data_dir in threefold.toml")
    if setting and not start:
        raise BadInput("--set requires --start", hint="add --start")
    if port != 5432 and not start:
        output.warn("--port applies only with --start: the folder keeps the old server's port")
    tablespace_folders = dict(_parse_tablespace(each) for each in tablespace or [])
    overrides = dict(_parse_setting(each) for each in setting or [])
    keep_large_blocks()
    execute(
        _recover(
            settings,
            output,
            target=target,
            into=folder,
            only=from_store,
            snapshot=snapshot,
            tablespaces=tablespace_folders,
            wal_dir=wal_dir,
            port=port if start else None,
            production=production,
            overrides=overrides,
            opener=given.opener(),
        ),
        output,
    )


async def _recover(
    settings: Settings,
    output: Output,
    *,
    target: Target,
    into: Path,
    only: str | None,
    snapshot: str | None,
    tablespaces: dict[int, Path],
    wal_dir: Path | None,
    port: int | None,
    production: bool,
    overrides: dict[str, str],
    opener: Opener | None,
) -> None:
    progress = output.progress()
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="recover") as parts:
        sign = ExitStack()
        sign.enter_context(present("recover", system_id(parts)))  # a drill on this machine gives way
        try:
            recovery = await recover_now(
                stores=parts.stores,
                keyring=parts.keyring,
                clock=parts.clock,
                progress=progress,
                target=target,
                into=into,
                only=only,
                snapshot=snapshot,
                tablespaces=tablespaces,
                wal_dir=wal_dir,
                start=ServerOptions(parts.binaries, port, settings=overrides) if port is not None else None,
                find_binaries=parts.binaries,
                protected=protected_server(parts),
                production=production,
            )
            if recovery.promoted:
                parts.recorder.recovered(sum(recovery.seconds.values()), recovery.bytes_fetched)
        finally:
            sign.close()
            output.finish(progress)
    promote = f"The managed database's copy is read-only until: threefold source promote --port {port or 'PORT'}"
    output.result(facts(recovery), table(recovery), sentence(recovery, port), *([promote] if settings.source else []))


def facts(done: RecoveryResult) -> dict[str, Any]:
    return {
        "into": done.into,
        "target": done.target,
        "snapshot": done.snapshot,
        "postgresql": done.major,
        "wal": {"start": done.wal_start, "end": done.wal_end},
        "timeline": done.promoted.timeline if done.promoted else done.timeline,
        "recovered_to": done.promoted.at if done.promoted else None,
        "last_commit": done.last_commit if done.promoted or done.last_commit else None,
        "bytes_fetched": done.bytes_fetched,
        "bytes_from": dict(done.bytes_from),
        "seconds": dict(done.seconds),
        "pid": done.server.pid if done.server else None,
        "port": done.server.port if done.server else None,
        "slots": [{**asdict(slot), "statement": slot.statement()} for slot in done.slots],
        "damaged_pages": list(map(asdict, done.plan.snapshot.damaged_pages)) if done.plan else [],
        "owner": done.owner,
        "tablespaces": {str(oid): folder for oid, folder in done.tablespaces.items()},
        "notes": list(done.notes),
        **isolation(done.connections),
    }


def isolation(connections: Connections) -> dict[str, Any]:
    """Whether the result is an isolated copy, why, and which connections to other servers are disabled."""
    decision = connections.decision
    return {
        "isolated": decision.isolated if decision else False,
        "because": decision.reason if decision else None,
        "disabled": [asdict(each) for each in connections.disabled],
        "can_connect": [asdict(each) for each in connections.named],
    }


def table(done: RecoveryResult) -> Table:
    rows = words.table("phase", "took", title="Recovery")
    rows.columns[1].justify = "right"
    for phase, seconds in done.seconds.items():
        rows.add_row(_PHASES.get(phase, phase), span(seconds))
    rows.add_section()
    rows.add_row("total", span(sum(done.seconds.values())))
    return rows


def sentence(done: RecoveryResult, port: int | None) -> str:
    sources = ", ".join(f"{size(count)} from {name}" for name, count in done.bytes_from.items() if count)
    lines = [f"[bold]{done.into}[/] contains the database ({sources or 'nothing was fetched'})."]
    if done.promoted:
        lines.append(f"It accepts writes on port {port}, timeline {done.promoted.timeline}.")
        if done.promoted.last_commit:
            lines.append(f"Its last commit was at {done.promoted.last_commit}.")
        if done.connections.isolated:
            see_above = ", as listed above" if done.connections.disabled else ""
            lines.append(f"It is an isolated copy: its subscriptions, jobs and archiving are disabled{see_above}.")
            lines.append(f"To stop it:  kill -INT $(head -1 {shlex.quote(str(done.into / 'postmaster.pid'))})")
        else:
            lines.append("It is not protected yet: point \\[system] dsn at it and start `threefold protect`.")
    else:
        lines.append(f"The files belong to {done.owner}. PostgreSQL was not started: at its start, it replays the log.")
    lines.append("Files outside the database, such as attachments and keys, are not recovered.")
    return "\n".join(lines)


def _parse_tablespace(text: str) -> tuple[int, Path]:
    oid, _, folder = text.partition("=")
    if not oid.isdecimal() or not folder:
        raise BadInput(
            f"invalid tablespace {text!r}: it must be OID=DIR", hint="for example --tablespace 16390=/srv/fast"
        )
    return int(oid), Path(folder)


def _parse_setting(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise BadInput(f"invalid setting {text!r}: it must be NAME=VALUE", hint="for example --set ssl=off")
    return name, value
