"""Recovers after the disaster in the way of a trial, and compares the result with the recorded state."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psycopg

from tests.support.ports import free_port
from tests.support.waiting import HANG_S, delay, next_poll
from tests.system.differential import starts
from tests.system.differential.administrator import Mark
from tests.system.differential.generator import LIMITS
from tests.system.differential.history import Kill, Kind, Target, Trial, Way
from tests.system.differential.postgres import Postgres, Wrong, stop_servers
from tests.system.differential.site import Site, events, failure, kill
from tests.system.differential.state import read_files, require_state
from threefold.kernel.local_files import store_memory
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import account
from threefold.recover.folder.marker import MARKER

_LSN = re.compile(r"\b[0-9A-F]{1,8}/[0-9A-F]{1,8}\b")
# The README of `eject` sets these, for a machine that it does not know.
_EJECT_SETTINGS = frozenset({"unix_socket_directories", "unix_socket_permissions"})


class Trials:
    """``counts``: what happened in the trials, such as a kill that came after the end of the recovery."""

    def __init__(self, site: Site, marks: Mapping[int, Mark], last_xid: int) -> None:
        self._site, self._marks, self._last_xid = site, marks, last_xid
        self.counts: Counter[str] = Counter()

    async def problems(self, number: int, trial: Trial) -> list[str]:
        site, problems = self._site, []
        work = site.standby.data.parent if trial.way is Way.FAILOVER else site.folder(site.home / f"trial{number}")
        server = replace(site.primary, data=work / "data", port=free_port(), log=site.logs / f"trial{number}.log")
        server.log.touch()
        _give_to_postgres(server.log)
        if trial.reuse:
            _copy_folders(site.primary.data, server.data)
        skipped = {work, site.logs, site.stores, site.sockets, site.standby.data.parent}
        skipped.add(site.home / store_memory("crm"))  # a fail-over writes it
        with self._old_folders(there=trial.old_folders):
            before = read_files(site.home, skipped)
            try:
                await self._run(trial, server)
            except (Wrong, psycopg.Error) as error:
                problems.append(str(error).strip())
            finally:
                await stop_servers(work, signal.SIGQUIT)
            changed = sorted({path for path, _ in before.items() ^ read_files(site.home, skipped).items()})
        if changed:
            problems.append(f"{len(changed)} files outside the targets have changed, such as {changed[-1]}")
        if not problems:
            shutil.rmtree(work, ignore_errors=True)
        return problems

    @contextmanager
    def _old_folders(self, *, there: bool) -> Iterator[None]:
        old, away = self._site.old, self._site.home / "unmounted"
        if not there:
            old.rename(away)
        yield
        if not there:
            shutil.rmtree(old, ignore_errors=True)
            away.rename(old)

    async def _run(self, trial: Trial, server: Postgres) -> None:
        if trial.way is Way.EJECT:
            (server, own), mark = await self._eject(server), self._marks[trial.step]
        elif trial.way is Way.OTHER_MACHINE:
            await self._site.recover_on_other_machine(server)
            mark, own = self._marks[trial.step], frozenset()
        elif trial.way is Way.FAILOVER:
            server, mark, own = self._site.standby, self._marks[trial.step], await self._fail_over()
        else:
            target, mark = await self._target(trial, server)
            own = await self._recover(trial, server, target, mark)
        if own is not None:
            await require_state(server, mark.state, last_xid=self._last_xid, own=own)
        work = self._site.standby.data.parent if trial.way is Way.FAILOVER else server.data.parent
        links = list((server.data / "pg_tblspc").iterdir())
        if stale := {int(link.name) for link in links} - set(mark.tablespaces):
            raise Wrong(f"pg_tblspc has links for tablespaces that do not exist: {sorted(stale)}")
        for link in [server.data / "pg_wal", *links]:
            if not link.resolve().is_relative_to(work / "mapped" if trial.mapped and link.name.isdigit() else work):
                raise Wrong(f"{link} leads to {link.resolve()}, outside its target")

    async def _target(self, trial: Trial, server: Postgres) -> tuple[str, Mark]:
        """The value of --to, and the expected state."""
        mark = self._marks[trial.step]
        match trial.target:
            case Target.TIME | Target.LSN | Target.END:
                return {Target.TIME: mark.time, Target.LSN: mark.lsn, Target.END: "latest"}[trial.target], mark
            case Target.NAME:
                return await self._restore_point(trial.step, server), mark
        listed = await self._site.result("list")
        if trial.target is Target.LISTED_END:
            return listed["log"]["end"], mark
        if trial.target is Target.EARLIEST:
            offer = re.search(r"moment from (.+? UTC)", await self._site.output("list"))
            assert offer, "`list` has no earliest moment"
            return offer[1], next(
                each for each in self._marks.values() if each.snapshot == listed["snapshots"][0]["id"]
            )
        for snapshot in listed["snapshots"]:
            if snapshot["id"] == mark.snapshot:
                return snapshot["taken" if trial.target is Target.LISTED_TIME else "stop"], mark
        raise Wrong(f"`list` does not have the snapshot {mark.snapshot}")

    async def _restore_point(self, number: int, server: Postgres) -> str:
        """If the name occurs twice, `recover` must give an LSN for each point, and that one is the target."""
        steps = self._site.history.steps
        name = f"name:{steps[number].arguments[0]}"
        oldest = Lsn.parse((await self._site.result("list"))["snapshots"][0]["stop"])
        points = {
            each: (Lsn.parse(mark.lsn), Lsn.parse(mark.point_end))
            for each, mark in self._marks.items()
            if steps[each].kind is Kind.RESTORE_POINT and steps[each] == steps[number] and Lsn.parse(mark.lsn) >= oldest
        }
        if len(points) < 2:
            return name
        self.counts["repeated names"] += 1
        process = self._site.spawn("recover", "--into", server.data.with_name("first"), "--to", name, "--production")
        await process.ended()
        offered = _LSN.findall(process.output)
        ways = {each: [lsn for lsn in offered if low <= Lsn.parse(lsn) <= high] for each, (low, high) in points.items()}
        if not all(ways.values()):
            raise Wrong(f"{name} occurs {len(points)} times, and recover does not offer each: {process.output[-600:]}")
        return ways[number][0]

    async def _recover(self, trial: Trial, server: Postgres, target: str, mark: Mark) -> frozenset[str] | None:
        """Leaves a primary. Returns the settings that the way of starting has chosen, or None if it is checked."""
        command = ["recover", "--into", str(server.data), "--to", target, "--production", "--json"]
        command += ["--reuse"] * trial.reuse
        if trial.way is Way.START:
            command += ["--start", "--port", str(server.port)]
        for oid in mark.tablespaces if trial.mapped else ():
            command += ["--tablespace", f"{oid}={server.data.parent}/mapped/{oid}"]
        if trial.kill is None:
            self.counts["long replays"] += '"replay-sync"' in await self._site.output(*command)
        elif await self._killed(command, trial.kill, server):
            # A kill in the last instants leaves a folder that is complete. Any other that starts has a wrong state.
            if await starts.outcome(server, starts.spawn(server)) != "ended":
                self.counts["killed, and the folder starts"] += 1
                await starts.require_primary(server)
                try:
                    await require_state(server, mark.state, last_xid=self._last_xid)
                except (Wrong, psycopg.Error) as error:
                    raise Wrong(f"the folder of the killed recovery starts: {error}") from None
                return None
            self.counts["killed, and finished by the same command"] += 1
            await self._site.output(*command)
        for path in (server.data, *server.data.rglob("*")):
            with suppress(FileNotFoundError):  # a running server has removed it
                if path.stat().st_uid != account().uid:
                    raise Wrong(f"{path} does not belong to {account().name}")
        if trial.way is Way.START:
            await starts.require_primary(server)
        else:
            await starts.start(server, trial.way)
        return starts.PATRONI_SETTINGS if "Patroni" in trial.way else frozenset()

    async def _killed(self, command: list[str], point: Kill, server: Postgres) -> bool:
        """Kills the command and its server, like a power failure. False: it had succeeded before."""
        process = self._site.spawn(*command)
        earlier = None
        async with asyncio.timeout(HANG_S):
            while process.code is None:
                if (server.data / MARKER if "--reuse" in command else server.data).exists():
                    phases = len({each["step"] for each in events(process.output, "progress")})
                    earlier = phases if earlier is None else earlier
                    if phases - earlier >= point.phases:
                        break
                await next_poll(0.005)
        await delay(point.delay_s)
        if process.code:
            raise failure(process, command)
        if not events(process.output, "result"):
            kill(process)
            await stop_servers(server.data, signal.SIGKILL)
            _give_to_postgres(server.data.parent)  # the wrong owner must not be all that prevents a start
            return True
        self.counts["finished before the kill"] += 1
        await process.ended()
        return False

    async def _eject(self, server: Postgres) -> tuple[Postgres, frozenset[str]]:
        """Follows the README. On the old port, a DRaaS server that still runs would protect the new server."""
        to = server.data.with_name("ejected")
        await self._site.output("eject", "--store", self._site.history.ejected_store, "--to", to)
        _, commands, text = (to / "README.md").read_text().partition("## Recover")[2].split("```", 2)
        _give_to_postgres(to)
        server = replace(server, data=to / "recovered", log=to / "recovered.log")
        await server.run("/bin/sh", "-c", f'{commands.rstrip()} -o "-p {server.port}"')
        await starts.require_primary(server)
        return server, _EJECT_SETTINGS | _declared(text)

    async def _fail_over(self) -> frozenset[str]:
        """Returns the settings that may differ."""
        site = self._site
        site.protect()
        output = await site.output("failover", "--yes", *["--here"] * (not site.history.warm))
        if (role := await site.standby.role()) != "primary":
            raise Wrong(f"the new site's server is {role} after the fail-over")
        return _declared(output.partition("differs from")[2])


def _copy_folders(old: Path, data: Path) -> None:
    """Copies a data folder with its WAL and tablespaces. Links to settings files still lead to the originals."""
    shutil.copytree(old, data, symlinks=True)
    for link in filter(Path.is_symlink, [data / "pg_wal", *(data / "pg_tblspc").iterdir()]):
        copy = shutil.copytree(link, data.with_name(f"volume-{link.name}"))
        link.unlink()
        link.symlink_to(copy)
    _give_to_postgres(data.parent)


def _declared(text: str) -> frozenset[str]:
    """A server may keep more WAL, and the higher limits that its replay needed, if the user is told."""
    return frozenset(name for name in ("wal_keep_size", *LIMITS) if name in text)


def _give_to_postgres(folder: Path) -> None:
    user = account()
    for path in [folder, *folder.rglob("*")]:
        os.lchown(path, user.uid, user.gid)
