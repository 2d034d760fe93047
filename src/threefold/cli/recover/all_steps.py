"""`threefold recover FILE`: takes every step from a new machine to a protected database.

The steps are those of `init --from-stores`, `recover --start --production` and `up --admin --service`. Each can be
repeated, so the same command continues after an interruption at any point. day_after.py adds the steps after an attack.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.cli.init.from_stores import Made, held_lines, refuse_other_time
from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.init.secrets import SecretQuestions
from threefold.cli.recover.arguments import order_of
from threefold.cli.recover.brief import brief
from threefold.cli.recover.day_after import DayAfter, ReadAgain
from threefold.cli.recover.final_report import Report, without_markup
from threefold.cli.recover.good_state import choose_good_state, find_damage
from threefold.cli.recover.letting_in import LetIn, UpCall
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.plan_view import PlanView, ask_consent
from threefold.cli.recover.recovered_files import needs_new_keys, why_application_waits
from threefold.cli.recover.recovery_terminal import RecoveryTerminal
from threefold.cli.shared.attack_warning import as_of_time
from threefold.cli.shared.common import execute
from threefold.cli.shared.hidden_objects import watching_for_an_attack
from threefold.cli.shared.invocation import use_settings
from threefold.cli.shared.output import Output
from threefold.features.drill.stored_estimate import estimate_from_stores
from threefold.host.init.after_attack_steps import is_attacked, next_folder
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import serving_disks, stopped_disks
from threefold.host.init.from_stores.successor import has_own_database, has_source
from threefold.host.init.from_stores.waiting_settings import waiting_settings
from threefold.host.recovering.machine_plan import MachinePlan, WholeRecovery, make_way, plan_machine
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.recovering.recovery_steps import RecoveryOutcome, resume_finished, take_recovery_steps
from threefold.host.systemd.database_service import stop_server
from threefold.host.systemd.systemctl import systemctl
from threefold.host.up.up_lock import is_free
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.installation import systemd_runs
from threefold.kernel.parsing import text_file
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.recover.attack.proposal import AttackDamage, propose
from threefold.recover.estimate.current_estimate import RecoveryOutlook
from threefold.recover.folder.marker import Marker, read_marker
from threefold.recover.machine.first_checks import check_first, sole_recovery
from threefold.recover.plan.targets import parse_target
from threefold.recover.point.stored_histories import has_history
from threefold.recover.reuse.outdated import recovered_moment
from threefold.recover.sheet.file_format import from_text
from threefold.recover.sheet.machine_steps import port_of
from threefold.recover.sheet.recovery_sheet import default_data_folder, facts_of_stores
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.home import Home
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import OFF
from threefold.settings.silent_stores import forget_silent, mark_silent, still_silent

_NOT_FOR_OWN_DATABASE: Final = ("history", "snapshot", "into", "port", "no_files", "from_store", "reuse")
_OLD_SERVER: Final = "Keep the old server off. If it has survived, retire it: docs/howto/old-machine-is-back.md"
_NOT_APPROVED: Final = "first look at its newest records and files"
_WAIT_FOR_UP: Final = "Start the application when `threefold up`, which now follows, has printed the state."


def recover_whole(given: RecoverOptions, file: Path | None, folder: Path) -> None:
    """Recover with this file into the settings' ``folder``. Once the plan is agreed, only an attack needs the file."""
    record = WholeRecovery.of(folder)
    if record and record.predecessor:
        folder = record.predecessor
        record = WholeRecovery.of(folder)
    with ExitStack() as at_end:
        day = DayAfter(given, file or (record.file if record else None), folder, at_end)
        while True:
            with suppress(ReadAgain):
                _recover_with_folder(given, file, folder, day)
                return


def _recover_with_folder(given: RecoverOptions, file: Path | None, folder: Path, day: DayAfter) -> None:
    """Make the folder or continue with it, and take the steps that are left."""
    with sole_recovery(folder):
        _remove_unless_agreed(folder)  # the stores may have newer settings by now
        if file:
            _remove_for_other_time(given, file, folder)
    record = WholeRecovery.of(folder)
    if record and record.into:
        _check_continuation(given, file, record, folder)
        made = None
    else:
        _refuse_occupied(file, folder)
        record, made = day.make_folder()
    use_settings(folder / local_files.SETTINGS)
    with sole_recovery(folder):
        try:
            if made:
                _complete_folder(given, made)
            read = [each.name for each in made.members if each.answers] if made else []
            _WholeRun(given, folder, record, read, day).run()
        finally:
            forget_silent(folder)
            _remove_unless_agreed(folder)  # it has the master key


def _remove_unless_agreed(folder: Path) -> None:
    """Delete a folder that this command has made, unless its plan was agreed, or another command has used it."""
    record = WholeRecovery.of(folder)
    if record is None or record.into or not is_free(folder):
        return
    home = Home.at(folder)
    if home.owns_primary:
        is_unused = not os.path.lexists(folder / local_files.PRIMARY)
    else:
        is_unused = not has_own_database(home.settings)
    if is_unused:
        shutil.rmtree(folder)


def _remove_for_other_time(given: RecoverOptions, file: Path, folder: Path) -> None:
    """Delete the folder if the user goes back to another --as-of, before the new keys protect. Raises BadInput."""
    record = WholeRecovery.of(folder)
    if not (record and given.as_of) or _has_successor(record) or not is_attacked(load(folder / local_files.SETTINGS)):
        return
    try:
        refuse_other_time(folder, as_of_time(given.as_of))
    except BadInput as error:
        if given.dry_run or not given.reuse or from_text(text_file.read_text(file), str(file)).system != record.system:
            error.hint = "to replace the recovered database and files by those of this time, add --reuse"
            raise
        shutil.rmtree(folder)


def _has_successor(record: WholeRecovery) -> bool:
    return record.successor is not None and (record.successor / local_files.SETTINGS).exists()


def _check_continuation(given: RecoverOptions, file: Path | None, record: WholeRecovery, folder: Path) -> None:
    """Refuse a file or an option that belongs to another recovery than the folder's. Raises BadInput."""
    if file and from_text(text_file.read_text(file), str(file)).system != record.system:
        raise BadInput(f"{folder} has the settings of {record.system}", hint="name a new folder: --folder DIR")
    if given.as_of:
        refuse_other_time(folder, as_of_time(given.as_of))
    if given.attack not in {None, is_attacked(load(folder / local_files.SETTINGS))}:
        raise BadInput(
            f"the recovery with {folder} has begun as one {'without' if given.attack else 'after'} an attack",
            hint="omit the option; or stop that server, and begin again with --folder DIR and --into DIR",
        )


def _refuse_occupied(file: Path | None, folder: Path) -> None:
    if file and os.path.lexists(folder) and not (folder.is_dir() and not any(folder.iterdir())):
        raise Refused(
            f"{folder} is not empty; nothing was changed",
            hint="for a recovery on this machine, name a new folder for the settings: --folder DIR. To rehearse "
            f"instead: threefold drill run --recovery-file {file}",
        )


def _complete_folder(given: RecoverOptions, made: Made) -> None:
    """Ask for the secrets that an outdated file lacks. Later steps may run unattended."""
    config, output = made.settings.folder / local_files.SETTINGS, given.output
    waiting = {each.off for each in waiting_settings(config)}
    if others := [each for each in made.held if each.paths not in waiting and each.may_use]:
        output.warn(escape("\n".join(held_lines(others, f"kept as {OFF}lines in {config}:"))))
    if not (is_attacked(made.settings) or given.from_store or given.dry_run):
        questions = SecretQuestions(config, Dialogue() if given.yes or given.as_json else dialogue_of_process(), output)
        questions.for_settings()
        questions.for_stores()
    mark_silent(made.settings.folder, made.reading.failures)


def _changed(given: RecoverOptions, **values: Any) -> RecoverOptions:
    """Return a copy of the options with these values."""
    chosen = {each.name: getattr(given, each.name) for each in RecoverOptions.parameters()}
    return RecoverOptions(**chosen | values, output=given.output)


class _WholeRun:
    """One run of the command, once the folder exists. ``read`` is empty if an earlier run has made the folder."""

    def __init__(
        self, given: RecoverOptions, folder: Path, record: WholeRecovery, read: Sequence[str], day: DayAfter
    ) -> None:
        self._day = day
        self._output = given.output
        self._folder = folder
        self._config = folder / local_files.SETTINGS
        self._home = Home(folder, load(self._config))
        self._settings = self._home.settings
        self._record = record
        self._typed_to = given.to
        keeps_choice = given.to == record.typed_to or (given.to is None and is_attacked(self._settings))
        to = record.to if record.to and keeps_choice else given.to
        self._given = _changed(given, to=to, file_versions=given.file_versions or record.file_versions)
        self._read = read
        self._into = (given.into or record.into or default_data_folder(self._settings)).absolute()
        self._port = given.port if given.port is not None else record.port or int(port_of(self._settings))
        self._has_services = systemd_runs() and os.geteuid() == 0 and not given.no_service
        self._takes_over = given.take_over
        self._server = ServerFacts()

    @property
    def _target(self) -> str:
        return str(parse_target(self._given.target_text))

    @property
    def _changes_keys(self) -> bool:
        """Return whether this is the day after an attack, and the folder with the new keys is still to be made."""
        return is_attacked(self._settings) and not _has_successor(self._record)

    def run(self) -> None:
        """Take the steps that are left."""
        if self._home.owns_primary:
            self._recover_own_database()
            return
        if self._changes_keys and not self._read:
            self._day.use_new_keys(self._settings, leads=False)
        marker = read_marker(self._into)
        if not self._has_database(marker):
            if self._changes_keys and marker.finished and self._record.into == self._into:
                self._record = replace(self._record, goes_back=True)
            self._check_folder(marker)
            if self._agree():
                self._recover(Marker())
        elif self._record.is_done:
            done = f"{self._settings.system.name} is recovered already, in {self._into}. Nothing was changed."
            use_settings((self._record.successor or self._folder) / local_files.SETTINGS)
            self._output.report({"into": self._into}, escape(done), "For its state:  threefold status")
        elif self._given.dry_run:
            self._agree()
        else:
            self._server = execute(self._read_server(), self._output)
            self._recover(marker)

    def _has_database(self, marker: Marker) -> bool:
        """Decide whether an earlier run has completed the database that is wanted now."""
        given = self._given
        is_ours = bool(marker.finished) and self._record.into == self._into and not self._options().reuse
        is_wanted = self._record.target == self._target and given.snapshot in {None, marker.snapshot}
        has_files = self._record.file_versions in {None, given.file_versions}
        return is_ours and is_wanted and has_files and has_history(self._into, given.history)

    def _check_folder(self, marker: Marker) -> None:
        """Refuse wrong options and an occupied folder before the machine is changed. Raises BadInput, Refused."""
        given = self._given
        if os.geteuid() != 0 and not (given.into or self._record.into):
            raise Refused("only root can take all steps", hint="run it with sudo, or name a folder: --into DIR")
        order_of(self._options())
        if not (marker.is_unfinished or self._options().reuse):
            check_first(self._into, None)

    def _agree(self) -> bool:
        """Show the plan, get the consent, and prepare the machine. Returns False after --dry-run."""
        plan, estimate, damage = execute(self._plan(), self._output)
        self._judge(damage)
        view = self._view(plan, estimate)
        if self._given.dry_run:
            self._output.report(view.facts() | {"dry_run": True}, *view.lines(), "Nothing was changed.")
            return False
        ask_consent(view)
        self._takes_over |= view.plan.is_alive
        services = tuple(sorted({*self._record.services, *view.plan.services}))
        self._save(into=self._into, port=self._port, services=services, is_done=False)
        if self._changes_keys:
            self._day.use_new_keys(self._settings, leads=True)
        make_way(view.plan, self._settings, self._output.note)
        return True

    def _save(self, **changes: Any) -> None:
        """Record these values, and the state that is wanted now. Raises BadInput."""
        wanted = {"target": self._target, "to": self._given.to, "file_versions": self._given.file_versions}
        self._record = replace(self._record, typed_to=self._typed_to, **wanted | changes)
        self._record.save(self._folder)

    async def _plan(self) -> tuple[MachinePlan, RecoveryOutlook | None, AttackDamage | None]:
        """Look at this machine and at the stores. The data is judged only until a plan is agreed."""
        given = self._options()
        traces = self._day.search and self._day.search.traces
        async with serving_disks(stopped_disks(self._settings), SystemClock()), given.open("recover") as parts:

            async def damage() -> AttackDamage | None:
                if self._record.file_versions:
                    return None
                with self._output.progress() as display, brief(display, self._output) as progress:
                    return await find_damage(parts, given, progress, removals=traces.removals if traces else ())

            found = await asyncio.gather(
                plan_machine(parts, self._record.owners, self._into, self._port), estimate_from_stores(parts), damage()
            )
        self._server = found[0].server
        return found

    def _judge(self, damage: AttackDamage | None) -> None:
        """Choose the last good state, and find out whether it is the day after an attack. Raises ReadAgain."""
        if damage is None:
            if self._given.to is None:
                self._given = _changed(self._given, file_versions=self._given.file_versions or FileVersions.GOOD)
            return
        given = self._options()
        if given.snapshot or given.history or given.file_versions is FileVersions.STORED:  # the user has chosen
            given.to = given.target_text
        if given.to is None:  # before the questions, which another reading would repeat
            self._day.distrust_additions(propose(damage, trusts_unclear=True).first_damage, self._settings)
        state = choose_good_state(damage, given)
        if state.is_attack:
            self._day.distrust_additions(state.first_damage, self._settings)
            self._day.note_attack(self._settings, owns_primary=self._home.owns_primary)
        self._given = _changed(self._given, to=state.to, file_versions=state.file_versions)
        if self._home.owns_primary:
            self._check_own_database()

    def _view(self, plan: MachinePlan, estimate: RecoveryOutlook | None) -> PlanView:
        given = self._options()
        how = (
            "starts again"
            if self._given.target_text == "latest"
            else "starts after a new snapshot, which adds to the time"
        )
        if is_attacked(self._settings):
            how = "starts with new keys, when you have replaced the stores' keys and looked at the data"
        how += ", as services of systemd" if self._has_services else "; this command then goes on as `threefold up`"
        if self._given.files_later and not given.files_later:
            how += ". Without services, --files-later has no effect: people wait for all files"
        return PlanView(
            given=self._given,
            settings=self._settings,
            plan=replace(plan, clusters=()) if self._home.owns_primary else plan,
            into=None if self._home.owns_primary else self._into,
            port=self._port,
            read=self._read,
            protection=self._why_unprotected() or how,
            starts_application=self._has_services and not self._why_unprotected(),
            estimate=estimate,
        )

    async def _read_server(self) -> ServerFacts:
        clock = SystemClock()
        async with serving_disks(stopped_disks(self._settings), clock), self._options().open("recover") as parts:
            return await facts_of_stores(parts)

    def _why_unprotected(self) -> str:
        """Say why a person has to take the last steps, which the result of the recovery then lists; or return ""."""
        after_attack = is_attacked(self._settings)
        has_disks = any(each.is_served_here for each in self._settings.store)
        reasons = {
            "needs new keys, and new disks for its stores": after_attack and has_disks,
            "needs new keys, and new secrets for the CRM": after_attack and self._settings.crm,
            "needs three new stores, because only one is left": self._given.from_store and not after_attack,
            f"needs the cluster's manager, {self._server.manager and self._server.manager.tool}": self._server.manager,
            "needs your decision about the managed database": has_source(self._settings, self._config),
        }
        return next((f"{why}; the last lines will say how" for why, applies in reasons.items() if applies), "")

    def _options(self) -> RecoverOptions:
        """Return the options of the step that the sheet calls `threefold recover`, with those that the user gave."""
        listening = ["listen_addresses=*"] * self._server.listens_everywhere
        chosen = {"config": self._config, "into": self._into, "port": self._port, "start": True, "production": True}
        chosen |= {"setting": [*listening, *(self._given.setting or ())], "passphrase_file": None, "share_file": None}
        chosen["reuse"] = self._given.reuse or self._record.goes_back
        # `up` can follow, and the user can look, only when all files are back.
        if is_attacked(self._settings) or not (self._has_services or self._why_unprotected()):
            chosen["files_later"] = False
        return _changed(self._given, **chosen)

    def _recover(self, earlier: Marker) -> None:
        """Recover what an ``earlier`` run has left, protect it, and start the application."""
        still_silent(self._folder)
        given = self._options()
        order = order_of(given)
        order = replace(order, files=replace(order.files, merges=True), resumes_server=True)
        services = self._record.services
        up = self._up("--admin", self._server.superuser, "--for-recover", *["--take-over"] * self._takes_over)
        terminal = RecoveryTerminal(order, self._output)
        if not self._why_unprotected():
            may_open = self._has_services and not is_attacked(self._settings)
            open_early = partial(up.let_people_in, services) if may_open else None
            terminal = _WholeTerminal(order, self._output, open_early)
        if services and earlier.files and not earlier.files.later:
            systemctl("stop", *services)  # a reboot has started them
        execute(self._restore(given, order, terminal, earlier), self._output)
        if self._record.goes_back:
            self._save(goes_back=False)
        if not isinstance(terminal, _WholeTerminal):
            terminal.verdict.raise_known_loss()
            return
        if terminal.has_damage and not terminal.opening:  # as when a store failed during the first examination
            self._day.note_attack(self._settings, owns_primary=False)
        if is_attacked(self._settings):
            self._protect_anew(terminal)
            return

        if not self._has_services:
            self._end(terminal.result, LetIn(None, _WAIT_FOR_UP))
            up.become()
        try:
            let_in = terminal.opening.result() if terminal.opening else up.let_people_in(services, terminal.obstacle)
        except ThreefoldError:
            self._output.note("\n".join(without_markup([each for each in terminal.result[1] if isinstance(each, str)])))
            raise
        self._save(is_done=True)
        self._end(terminal.result, let_in)
        terminal.verdict.raise_known_loss()  # only now: the rest of the data needs its protection

    def _protect_anew(self, terminal: _WholeTerminal) -> None:
        """Let the user look at the recovered data, and protect it with new keys in a new folder."""
        facts, lines = terminal.result
        if self._record.successor and _has_successor(self._record):  # for the commands in the result
            use_settings(self._record.successor / local_files.SETTINGS)
        if self._output.as_json:
            self._output.line("recovered", facts)
        else:
            self._output.report({}, *lines)
        if self._changes_keys and self._day.can_look and not self._record.is_approved:
            moment = recovered_moment(self._into)
            if earlier := self._day.look(moment.at or moment.committed_at or SystemClock().now()):
                self._go_back(earlier)
                return
            self._save(is_approved=True)
        successor = self._record.successor if _has_successor(self._record) else None
        if successor is None:
            successor = next_folder(self._folder)
            while os.path.lexists(successor):
                successor = next_folder(successor)
            self._save(successor=successor)
            self._day.begin_anew(successor, replace(self._record, predecessor=self._folder))

        use_settings(successor / local_files.SETTINGS)
        new_facts, new_lines, steps = self._day.hand_over(successor, self._server)
        up = replace(self._up("--admin", self._server.superuser, "--for-recover"), folder=successor)
        obstacle = terminal.obstacle or ("" if self._record.is_approved else _NOT_APPROVED)
        if not self._has_services:
            first = f"Do not start the application yet: {escape(obstacle)}." if obstacle else _WAIT_FOR_UP
            self._end(({**facts, **new_facts}, new_lines), LetIn(None, first), steps)
            up.become()
        let_in = up.let_people_in(self._record.services, obstacle)
        self._end(({**facts, **new_facts}, new_lines), let_in, steps)
        self._save(is_done=True)  # only now, so that a repeated command shows the passphrase
        terminal.verdict.raise_known_loss()

    def _go_back(self, earlier: str) -> None:
        """Replace the database and the files by those of an earlier time. If the stores lack it, forget that time."""
        chosen = self._given
        self._given = _changed(chosen, to=earlier, file_versions=None)
        self._save(goes_back=True)
        try:
            self._recover(Marker())
        except (BadInput, NotFound) as error:
            if self._record.goes_back:
                self._given = chosen
                self._save()
                error.hint = "the database is stopped; repeat the command to return to the state that you looked at"
            raise

    async def _restore(
        self, given: RecoverOptions, order: RecoveryOrder, terminal: RecoveryTerminal, earlier: Marker
    ) -> None:
        """Restore the database and the files, or only start the server if the ``earlier`` run has completed both."""
        # The server of a killed run has outlived it, and that of another time is replaced.
        if read_marker(self._into).is_unfinished or (given.reuse and self._changes_keys):
            with sole_recovery(self._into):
                await stop_server(self._into, SystemClock())
        steps = partial(take_recovery_steps, order, given.open("recover"), terminal)
        if earlier.finished and not earlier.files:
            superuser = self._server.superuser
            checks = not (given.take_over or is_attacked(self._settings))
            steps = partial(resume_finished, order, given.open("recover"), terminal, superuser, checks=checks)
        async with serving_disks(stopped_disks(self._settings), SystemClock()):
            # The stores of a new folder have just been searched for an attack, and the past does not change.
            is_searched = self._read or self._settings.system.as_of
            await (steps() if is_searched else watching_for_an_attack(steps, given, may_refuse=True))

    def _up(self, *options: str) -> UpCall:
        return UpCall(self._folder, [*options, *["--service"] * self._has_services], self._output)

    def _end(self, result: Report, let_in: LetIn, after_attack: Sequence[str] = ()) -> None:
        """Print what is recovered and what is lost, and the user's next steps."""
        facts, lines = result
        steps = [
            let_in.next_step,
            "Point the application's host name at this machine.",
            *(after_attack or [_OLD_SERVER]),
        ]
        all_steps = [*facts.get("next_steps", ()), *without_markup(steps)]
        facts = {"folder": self._folder, **facts, "protection": let_in.protection, "next_steps": all_steps}
        self._output.report(facts, *lines, "", "[bold]Next:[/]", *(f"- {each}" for each in steps))

    def _check_own_database(self) -> None:
        """Raise BadInput if `threefold up` cannot recover the wanted state."""
        if self._given.target_text != "latest" or any(getattr(self._given, name) for name in _NOT_FOR_OWN_DATABASE):
            raise BadInput(
                "`threefold up` runs this system's database, and recovers only its newest state, in its own folder",
                hint="omit the options; or get the settings alone: threefold init DIR --recovery-file FILE",
            )

    def _recover_own_database(self) -> None:
        """Let `threefold up` recover a database that it runs itself: that of the included CRM, or of a desk."""
        home = self._home
        self._check_own_database()
        if (self._record.into is None or self._given.dry_run) and not self._agree():
            return
        lost = [each.name for each in home.local_stores if not home.has_storage(each.name)]
        new_stores = [word for name in lost for word in ("--new-store", name)]
        self._up("--recover", *new_stores).become()


class _WholeTerminal(RecoveryTerminal):
    """Keeps the result of the recovery for the end of the command.

    With --files-later, it calls ``open_early`` while the large sets are restored.
    """

    def __init__(self, order: RecoveryOrder, output: Output, open_early: Callable[[], LetIn] | None) -> None:
        super().__init__(order, output)
        self.result: Report = ({}, [])
        self.obstacle = ""  # why the application cannot start
        self.has_damage = False
        self.opening: Future[LetIn] | None = None
        self._open_early = open_early

    def announce(self, outcome: RecoveryOutcome) -> None:
        open_early = self._open_early
        if open_early is None or why_application_waits(self._report_of(outcome)[0], outcome.files.sets):
            super().announce(outcome)
            return

        def let_people_in() -> LetIn:
            opened = open_early()
            self._is_protected = True
            RecoveryTerminal.announce(self, outcome)
            return opened

        self._close_bar()
        self.opening = in_own_thread(let_people_in)

    def report(self, outcome: RecoveryOutcome) -> None:
        if self.opening:
            wait([self.opening])
        if outcome.files.has_failed:  # the command ends here, so the user gets the steps that are left
            super().report(outcome)
            return
        self.has_damage = needs_new_keys(self._order.settings, outcome.files)
        self._is_protected = not (self.has_damage and self.opening)
        self.result = self._report_of(outcome)
        self.obstacle = why_application_waits(self.result[0], outcome.files.sets)
