"""What `threefold recover FILE` adds after an attack: it chooses the time, replaces the keys, and protects again.

The folder that reads the old copies protects nothing then. A second folder gets a new master key and new places in the
stores, as with `init --after-attack`, but only when each store refuses its stolen key.
"""

from __future__ import annotations

import shutil
import tempfile
from contextlib import ExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.cli.init.after_attack_dialog import STILL_KNOWN, remember_trial, require_working
from threefold.cli.init.from_stores import FromStoresChoices, Made, TracesFound, rebuild, with_file
from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.init.secrets import SecretQuestions
from threefold.cli.init.store_report import attack_warnings
from threefold.cli.recover.lock_out_dialog import LockOutDialog
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.attack_warning import as_of_time
from threefold.cli.shared.keep_safe import keeping_lines, recovery_file_for
from threefold.host.init.after_attack_steps import NEW_KEY_FILE, expiry_command, is_attacked
from threefold.host.init.create import new_passphrase, write_secret
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.from_file import UnlockedFile, stores_of_file
from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.from_stores.waiting_settings import waiting_settings
from threefold.host.init.lock_out import LockOut
from threefold.host.init.successor_system import creating_successor, require_recovered
from threefold.host.recovering.machine_plan import WholeRecovery
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import together
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.recover.attack.attack_evidence import TraceSearch
from threefold.recover.plan.targets import Time, parse_target
from threefold.recover.sheet.recovery_sheet import write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.sections.sections import Settings, load
from threefold.storage.stores.keeping import ATTACK_PAGE

_NOW: Final = "now"
_LOOK: Final = (
    "The application is not started yet. In another terminal, look at the newest rows with psql, and at the files."
)


class ReadAgain(Exception):
    """The folder has to be made again, because the stores cannot be trusted as it has read them."""


class DayAfter:
    """The state of one command. ``search`` is the last search for traces, if this command has made the folder."""

    def __init__(self, given: RecoverOptions, file: Path | None, folder: Path, at_end: ExitStack) -> None:
        self.search: TraceSearch | None = None
        self._given = given
        self._output = given.output
        self._file = file
        self._folder = folder
        self._at_end = at_end
        self._keys = folder.with_name(f"{folder.name}-new-keys")
        self._asking = Dialogue() if given.as_json else dialogue_of_process()  # for what --yes cannot answer
        self._dialogue = Dialogue() if given.yes else self._asking
        self._as_of = given.as_of
        has_time = bool(given.as_of and as_of_time(given.as_of))
        if has_time and given.attack is False:
            raise BadInput("cannot use --no-attack with --as-of TIME", hint="to recover an earlier time, use --to TIME")
        has_begun = given.attack is None and self._keys.exists()
        self._is_attack = bool(given.attack or has_begun or has_time)

    @cached_property
    def _request(self) -> FromStoresChoices:
        """Open the recovery file, once. Raises BadInput."""
        if self._file is None:
            raise BadInput("the recovery file is required", hint="name it: threefold recover FILE")
        request = FromStoresChoices(None, self._given.opener, trust=False, only=self._given.from_store)
        return with_file(request, self._file, self._asking)

    @property
    def _unlocked(self) -> UnlockedFile:
        assert self._request.file  # noqa: S101
        return self._request.file

    @cached_property
    def _dialog(self) -> LockOutDialog:
        content = self._unlocked.content
        scratch = Path(self._at_end.enter_context(tempfile.TemporaryDirectory(prefix="threefold-")))
        stolen = stores_of_file(content, [], scratch, Dialogue())
        given = stores_of_file(content, self._given.store or [], scratch, self._asking)
        return LockOutDialog(LockOut(self._keys, content.system, stolen, given), self._dialogue, self._output)

    def make_folder(self) -> tuple[WholeRecovery, Made]:
        """Make the folder of the settings, with the record of this recovery. Raises ThreefoldError."""
        content = self._unlocked.content
        record = WholeRecovery(content.system, content.owners, file=self._file and self._file.absolute())
        if self._given.attack is None and Path(NEW_KEY_FILE).exists():
            self._is_attack |= bool(self._dialog.lock_out.key_of_earlier_steps())
        self._output.note("reading the stores")
        while True:
            files = {local_files.WHOLE_RECOVERY: record.text()}
            stops = self._given.attack is not False
            request = replace(self._request, as_of=self._as_of, stops_at_traces=stops, more_files=files)
            if self._is_attack:
                files[local_files.ATTACKED] = ""
                request = replace(request, attacked_stores=self._readable_stores())
            try:
                made = rebuild(self._folder, self._given.store or [], request, self._asking, self._output)
            except TracesFound as found:
                self._choose_time(found.traces.proposed)
            except Unavailable as error:
                error.hint = "\n".join(filter(None, (error.hint, self._hint())))
                raise
            else:
                self.search = made.search
                return record, made

    def _hint(self) -> str:
        if not self._is_attack:
            return "If you have replaced the stores' keys after an attack, add --attack"
        return f"If fewer than two stores keep, read what is left: add --attack --as-of {_NOW}" if self._as_of else ""

    def _readable_stores(self) -> list[GivenStore]:
        """Return the stores, each with the key that works. If the user has revoked too many, new ones come first."""
        dialog = self._dialog
        dialog.test()
        needed = 1 if self._given.from_store else QUORUM
        if sum(not each.lacks_key for each in dialog.lock_out.logins()) < needed and not self._given.dry_run:
            dialog.lead()
        return dialog.lock_out.logins()

    def _choose_time(self, proposed: datetime) -> None:
        """Ask until when the stores can be trusted, or whether there was no attack."""
        self._as_of = iso_milliseconds(proposed)
        question = "Read them as of that time? [Y, another time, or 'no attack']"
        while (answer := self._dialogue.ask(question)).lower() not in {"", "y", "yes"}:
            if answer.lower() == "no attack":
                self._as_of = _NOW
                self._is_attack = False
                return
            try:
                as_of_time(answer)
            except BadInput as error:
                self._dialogue.say("; ".join(filter(None, (error.message, error.hint))))
            else:
                self._as_of = answer
                break
        self._is_attack = True

    def distrust_additions(self, first_damage: datetime | None, settings: Settings) -> None:
        """Raise ReadAgain if an addition, such as a key, has followed the first damage, and no time is given."""
        if first_damage is None or self.search is None or self._given.as_of or self._given.attack is False:
            return
        end = settings.system.as_of or SystemClock().now()
        later = [
            each.at for each in self.search.additions if first_damage < each.at < end and len(each.stores) >= QUORUM
        ]
        if later:
            self._as_of = iso_milliseconds(min(later))
            self._is_attack = True
            self._output.warn(
                "Threefold's keys, settings or records were changed after the first damage, probably by the attacker. "
                f"So the stores are read as they were at {self._as_of}. If that was your own work, give a later --as-of"
            )
            raise ReadAgain

    def note_attack(self, settings: Settings, *, owns_primary: bool) -> None:
        """Act on an attack that only the data has shown, unless the user denies it. Raises ReadAgain."""
        if self._given.attack is False or is_attacked(settings):
            return
        self._is_attack = True
        if owns_primary:  # `threefold up` would recover it, and protect it with the stolen keys
            raise ReadAgain
        (self._folder / local_files.ATTACKED).touch()

    def use_new_keys(self, settings: Settings, *, leads: bool) -> None:
        """Give the folder the new keys that work. With ``leads``, first take the user through the lock-out."""
        self._dialog.follow(settings, asks=leads)
        if leads:
            self._dialog.lead()
        else:
            self._dialog.test()
        self._dialog.lock_out.give_keys(settings)

    @property
    def can_look(self) -> bool:
        """Return whether a person is asked about the recovered data."""
        return self._dialogue.interactive

    def look(self, recovered: datetime) -> str | None:
        """Let the user look at the data of this moment. Returns an earlier target, or None if it is good.

        Raises Refused if the user puts that off.
        """
        example = f"{recovered.astimezone(UTC) - timedelta(minutes=10):%Y-%m-%d %H:%M} UTC"
        self._dialogue.say(f"\n{_LOOK} If they are damaged, type an earlier time, such as {example}.")
        question = "Is the data good? [y, a time, or Enter for later]"
        while (answer := self._dialogue.ask(question)).lower() not in {"y", "yes"}:
            if not answer:
                raise Refused("the data is recovered, but not protected yet", hint="to go on, repeat the command")
            with suppress(BadInput):
                target = parse_target(answer)
                if not isinstance(target, Time) or target.at < recovered:
                    return answer
            self._dialogue.say(f"Type y, or a time before {iso_milliseconds(recovered)}, with its zone.")
        return None

    def begin_anew(self, folder: Path, record: WholeRecovery) -> None:
        """Make the successor's folder, with its passphrase in a file. Raises ThreefoldError."""
        old = load(self._folder / local_files.SETTINGS)
        require_recovered(old, names_server=False)
        dialog = self._dialog
        dialog.complete(old)
        stores = dialog.lock_out.successor_stores(old, SystemClock().now().date())
        passphrase = new_passphrase()
        self._output.note("testing the new stores")
        with creating_successor(folder, old, old.system.dsn, stores, (0, 0, 0), passphrase) as draft:
            write_secret(draft.folder / local_files.NEW_PASSPHRASE, passphrase)
            record.save(draft.folder)
            trial = require_working(draft, [each.given.name for each in dialog.lock_out.members], self._output)
        settings = load(folder / local_files.SETTINGS)
        for warning in attack_warnings(settings, remember_trial(settings, trial), trial):
            self._output.warn(escape(warning))

    def hand_over(self, folder: Path, server: ServerFacts) -> tuple[dict[str, Any], list[str], list[str]]:
        """Write what the user has to keep of the successor. Returns JSON fields, lines, and the steps that are left."""
        shutil.rmtree(self._keys, ignore_errors=True)  # both folders have them now
        self._at_end.close()
        config = folder / local_files.SETTINGS
        SecretQuestions(config, self._dialogue, self._output).for_settings()
        settings = load(config)
        sheet = write_sheet(settings, server, SystemClock().now())
        file = recovery_file_for(settings, config, self._output)
        facts: dict[str, Any] = {"folder": folder, "old_folder": self._folder, "sheet": sheet, "recovery_file": file}
        lines = ["", f"[bold]{escape(str(folder))}[/] has the new keys. Your old recovery file and sheet are outdated."]
        lines += keeping_lines(settings, file, sheet)
        steps = [STILL_KNOWN]
        if any(each.is_for_alerts for each in waiting_settings(config)):
            steps.insert(
                0,
                "Alerts are off. The warning above has the command for "
                "them. Run it before you fetch the recovery file, and then:  threefold keys sheet",
            )
        with suppress(FileNotFoundError):
            kept = folder / local_files.NEW_PASSPHRASE
            facts["passphrase"] = kept.read_text().strip()
            lines += ["", f"New recovery passphrase:  [bold]{facts['passphrase']}[/]"]
            steps.insert(0, f"Write the passphrase down, and then delete {kept}")

        hosts_by_command: dict[str, list[str]] = {}
        for store in (each for each in settings.store if each.kind.has_keeper):
            hosts_by_command.setdefault(expiry_command(store, "resume"), []).append(store.host)
        for command, hosts in hosts_by_command.items():
            steps.append(f"When you no longer need an earlier time, run on {together(hosts)}:  {command}")
        has_bucket = any(not each.kind.has_keeper for each in settings.store)
        rule = "enable the bucket's rule again, and " if has_bucket else ""
        steps.append(f"Then {rule}remove the old copies: {ATTACK_PAGE}#clean-up")
        return facts, lines, list(map(escape, steps))
