"""Recovers by the sheet, and has the model judge the result."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace
from datetime import datetime
from typing import Any

from tests.support.waiting import Polls
from tests.system.life import settings
from tests.system.life.history import Moment, Point, Recovered, allowed_files, faults_of, reached
from tests.system.life.machine import DISK, Command
from tests.system.life.world import SPARE, Site, World

BY_THE_SHEET = f"recover --into {DISK}/data --start --port 5432 --set listen_addresses=* --production"
_WARNING = re.compile(r"may be missing|may lack|are missing|unprotected")
_CAN_START = "application_can_start"


def prepare(world: World, site: Site) -> None:
    """Takes the sheet's first step on a new machine."""
    site.machine.power_on()
    desk = world.desk.sheet_option if world.desk else ""
    world.init(site, f"--from-stores {desk}")


def prepare_reuse(world: World, former: Site, *, is_running: bool) -> None:
    """Stops what runs on a site's machine, so that `recover --reuse` can use its folder."""
    if is_running:
        former.application.disconnect()
        former.stop_up()
        former.machine.stop_postgres()
    else:
        former.machine.power_on()
        (former.machine.disk / "data/postmaster.pid").unlink(missing_ok=True)
    settings.update(world, former)


def interrupt(site: Site, words: str, lines: int | None = None) -> None:
    """Kills a recovery after so many lines of output, or at the latest when it begins with the files."""
    command = site.threefold(words)
    for _ in Polls("moment of the interruption", every=0.01):
        is_due = lines is not None and command.output.count("\n") > lines
        if is_due or "files follow" in command.output or command.process.poll() is not None:
            break
    command.kill()


def erase(site: Site) -> None:
    """Removes what a recovery has left on a machine."""
    site.power_off()
    for folder in (*site.machine.disk.glob("data*"), site.application.uploads):
        shutil.rmtree(folder, ignore_errors=True)
    site.machine.power_on()


def attempt(world: World, site: Site, words: str, moment: Moment) -> Command:
    """Runs `recover`, and answers its questions. With --files-later, it is killed at the start."""
    site.recovery = words
    command = site.threefold(words)
    if command.prints(_CAN_START):
        command.kill()
    elif (histories := command.last("error").get("histories")) and "--history" not in words:
        if not world.undecided:
            world.fault("recovery", f"{command.log.name} asks, although the person has decided: {histories}")
        return attempt(world, site, f"{words} --history {_chosen(histories, moment)}", moment)
    elif "--accept-loss" in command.last("error").get("hint", "") and "--accept-loss" not in words:
        return attempt(world, site, f"{words} --accept-loss", moment)
    return command


def _chosen(histories: list[dict[str, Any]], moment: Moment) -> int:
    """Chooses the newest history of the moment's host that had begun by then."""
    own = [each for each in histories if each["host"] == moment.history.host] or histories[:1]
    if moment.time is not None:
        own = [each for each in own if each["first"] and datetime.fromisoformat(each["first"]) <= moment.time] or own[
            :1
        ]
    return own[-1]["number"]


def _has_ended(command: Command) -> bool:
    """After an attack, the recovery's result is followed by further steps."""
    return bool(command.last("result") or command.last("recovered"))


def has_recovered(command: Command) -> bool:
    return _has_ended(command) or _CAN_START in command.output


def judge(world: World, site: Site, command: Command, moment: Moment, check: str = "recovery") -> None:
    """Compares a recovered site with the moment, and begins the site's own history."""
    if not has_recovered(command):
        raise command.failure()
    world.recoveries += 1
    found = site.application.read()
    unfinished = not _has_ended(command)
    named = named_files(command)
    recovered = Recovered(found, bool(_WARNING.search(command.output)), named, unfinished)
    for text in faults_of(moment, recovered):
        world.fault(check, f"{command.log.name}: {text}")
    if missed := site.application.missed_logins():
        world.fault(check, f"{command.log.name}: an index does not find {missed} users")
    length = reached(moment, found) or moment.length
    history = moment.history.branch(site.machine.name, length)
    if unfinished:
        assumed, allowed = history.content.files, allowed_files(moment, recovered, length)
        to_come = set().union(*allowed) - found.files.keys()
        others = {(path, assumed.get(path), files.get(path)) for path in to_come for files in allowed}
        history.alternatives |= {each for each in others if each[1] != each[2]}
        found = replace(found, files={**assumed, **found.files})
        history.optional = frozenset(path for path, _ in history.strays)
    history.points.append(Point(found))
    site.application.history = history


def named_files(command: Command) -> frozenset[str]:
    """Returns the files that a command has listed. A fail-over lists those that it adds only at the end of a note."""
    in_notes = re.findall(r'rows may refer to them: ([^"]+)"', command.output)
    in_fields = re.findall(r'"path": "([^"]+)"', command.output)
    return frozenset(in_fields).union(*(each.split(", ") for each in in_notes))


def inspect(world: World, moment: Moment, check: str, options: str = "") -> None:
    """Recovers on a spare machine, and erases the result. That changes nothing in the stores."""
    site = world.site(SPARE)
    if not site.settings.exists():
        prepare(world, site)
    judge(world, site, attempt(world, site, f"{BY_THE_SHEET} {options}", moment), moment, check)
    site.application.use_unlogged_tables()
    site.application.write_invoice()
    erase(site)
