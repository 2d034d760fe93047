"""Leads the user through the lock-out: one line on each rented server, and a new key for each bucket."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from rich.markup import escape

from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.init.after_attack_steps import NEW_KEY_FILE, lock_out_command
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.store_choice import asked_credential
from threefold.host.init.from_stores.given import GivenStore, given_stores
from threefold.host.init.from_stores.later_stores import later_stores
from threefold.host.init.key_reach import public_key_of
from threefold.host.init.lock_out import KeyState, LockOut, StoreKeys
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.output.words import together
from threefold.settings.no_credentials import store_argument, variable_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store


class LockOutDialog:
    """Says what is left to do, waits for the user, and tests the stores again."""

    def __init__(self, lock_out: LockOut, dialogue: Dialogue, output: Output) -> None:
        self.lock_out = lock_out
        self._dialogue = dialogue
        self._output = output
        self._doubted: list[Store] = []  # the later stores that are not known to be the user's
        self._is_own: dict[str, bool] = {}  # the user's answers about those

    def follow(self, settings: Settings, *, asks: bool) -> None:
        """Take the members from the folder. A store that has joined later counts if it is known to be the user's."""
        lock_out = self.lock_out
        lock_out.follow(settings)
        self._doubted = []
        for store in later_stores(settings.folder):
            if asks and store.name not in self._is_own and not lock_out.is_given(store):
                self._dialogue.say(f"{_news(store)}. The attacker may have done that.")
                self._is_own[store.name] = self._dialogue.ask("Is it your own store? [y/N]").lower() in {"y", "yes"}
            if lock_out.is_given(store) or self._is_own.get(store.name):
                self._replace(store.replaces, lock_out.access_to(store))
            else:
                self._doubted.append(store)

    def test(self) -> None:
        """Test the stores that this run has not tested yet, with the new keys that there are without a question."""
        untested = [each for each in self.lock_out.members if each.state is None]
        if self.lock_out.key_of_earlier_steps():
            self.lock_out.make_ssh_key()
        for access in untested:
            self.get_bucket_key(access.given, Dialogue())
        execute(self.lock_out.test(untested), self._output)

    def lead(self) -> None:
        """Go on until each store that answers is locked, or the user puts that off."""
        self.test()
        while pending := self._in_state(KeyState.NEEDS_NEW_KEY, KeyState.TAKES_STOLEN_KEY):
            text = "\n".join(["Lock the attacker out, with your own logins:", *self._steps(pending)])
            if not self._dialogue.interactive:
                self._output.warn(escape(text))
                break
            self._dialogue.say(f"\n{text}\n")
            typed = [self.get_bucket_key(each.given, self._dialogue) for each in pending if not each.has_new_key]
            answer = "" if any(typed) else self._dialogue.ask("Press Enter when that is done, or type 'later'")
            execute(self.lock_out.test(pending), self._output)
            locked = [each for each in pending if each.state is KeyState.LOCKED]
            if tested := [each.given.name for each in locked if each.knows_stolen_key]:
                self._output.note(f"on {together(tested)}, the new key works and the stolen one does not")
            if answer.lower() == "later":
                break
            if left := [each.given.name for each in pending if each not in locked]:
                self._output.note(f"the attacker is not locked out of {together(left)} yet")
        if self._output.as_json:
            self._output.line("lock_out", {"stores": list(map(self._facts, self.lock_out.members))})

    def complete(self, settings: Settings) -> None:
        """Return when three stores are locked. A lost one can be replaced. Raises Refused with the steps left."""
        self.follow(settings, asks=True)
        execute(self.lock_out.test(self.lock_out.members), self._output)
        for lost in self._in_state(KeyState.SILENT):
            self._ask_for_server(lost.given)
        if self._dialogue.interactive or self._output.as_json:
            self.lead()
        self.lock_out.give_keys(settings)
        if left := [each for each in self.lock_out.members if each.state is not KeyState.LOCKED]:
            names = together([each.given.name for each in left])
            raise Refused(
                f"the data is recovered, but not protected: the attacker is not locked out of {names} yet",
                hint="\n".join(["do this, and repeat the command:", *self._steps(left)]),
            )
        for given in (each.given for each in self.lock_out.members):
            if given.secret is None and not given.store.kind.has_keeper:
                self._output.warn(
                    f"the recovery file has no key of {given.name}, so make sure that its old one is revoked"
                )
        if untested := [each.given.name for each in self.lock_out.members if not each.knows_stolen_key]:
            self._output.warn(
                f"the stolen key of {together(untested)} is unknown here, and was not tested. Make sure that every "
                "key from before the attack is deleted there"
            )

    def _in_state(self, *states: KeyState) -> list[StoreKeys]:
        return [each for each in self.lock_out.members if each.state in states]

    def _replace(self, name: str | None, access: StoreKeys) -> None:
        self.lock_out.members = [access if each.given.name == name else each for each in self.lock_out.members]

    def get_bucket_key(self, given: GivenStore, dialogue: Dialogue) -> bool:
        """Keep a bucket's new key from the terminal, or else from the variables. Returns whether one was given."""
        values: dict[str, Any] = {}
        for credential in () if given.store.kind.has_keeper else given.store.kind.credentials:
            question = replace(credential, question=f"new {credential.question.partition(' [')[0]} [later]")
            if dialogue.interactive:
                value = asked_credential(given.name, question, dialogue)
            else:
                value = os.environ.get(variable_of(given.name, credential), "")
            if not value.strip():
                return False
            values["key_id" if credential.role == "id" else "secret"] = value.strip()
        new = replace(given, **values)
        if values and self.lock_out.is_stolen(new):
            dialogue.say("That is the former key.")
        elif values:
            self.lock_out.keep_bucket_key(new)
        return bool(values)

    def _ask_for_server(self, lost: GivenStore) -> None:
        """Let the user name a new store in the place of one that does not answer."""
        self._dialogue.say(f"{lost.name}, {lost.address}, does not answer. If it is lost, prepare a new rented server.")
        while address := self._dialogue.ask("Its address, as sftp://USER@HOST/FOLDER [later]"):
            try:
                (given,) = given_stores(
                    [self._argument(f"{address}{'&' if '?' in address else '?'}name={lost.name}")], self._dialogue
                )
            except BadInput as error:
                self._dialogue.say("; ".join(filter(None, (error.message, error.hint))))
                continue
            if given.store.folder is None:
                self._replace(lost.name, StoreKeys(given))
                return

    def _argument(self, address: str) -> str:
        """Return the value of --store for an address. That of a server names the new key, so that none is asked for."""
        if not address.startswith("sftp:"):
            return address
        self.lock_out.make_ssh_key()
        return f"{address}&private_key={self.lock_out.folder / NEW_KEY_FILE}"

    def public_key(self, server: GivenStore) -> str:
        """Return the line of the new SSH key for a server, and make that key if there is none."""
        self.lock_out.make_ssh_key()
        return f"{public_key_of((self.lock_out.with_new_key(server) or server).config())} threefold"

    def _command(self, access: StoreKeys) -> str | None:
        """Return the line for a server with threefold-sftp."""
        given = access.given
        is_rented = given.store.kind.has_keeper and access.has_program
        return lock_out_command(given.store, self.public_key(given)) if is_rented else None

    def _facts(self, access: StoreKeys) -> dict[str, Any]:
        command = None if access.state is KeyState.LOCKED else self._command(access)
        return {"name": access.given.name, "url": access.given.store.url, "state": access.state, "command": command}

    def _steps(self, stores: Sequence[StoreKeys]) -> Iterator[str]:
        """Yield the user's steps for these stores. An indented line is to be copied."""
        hosts_by_command: dict[str, list[str]] = {}
        others = []
        for access in stores:
            command = self._command(access)
            if command and access.state is not KeyState.SILENT:
                hosts_by_command.setdefault(command, []).append(f"{access.given.store.host} ({access.given.name})")
            else:
                others.append(access)
        for command, hosts in hosts_by_command.items():
            yield from (f"On {together(hosts)}, run:", f"  {command}")
        for access in others:
            yield from self._other_steps(access)
        for store in self._doubted:
            yield f"{_news(store)}. It is sent nothing. Only if it is your own, add:"
            yield f"  --store {shlex.quote(self._argument(store_argument(store)))}"
            if command := self._command(StoreKeys(GivenStore(store))):
                yield from (f"and run on {store.host}:", f"  {command}")

    def _other_steps(self, access: StoreKeys) -> Iterator[str]:
        """Yield the steps for a silent store, a plain SFTP server or a bucket."""
        given = access.given
        if access.state is KeyState.SILENT:
            yield f"{given.name}, {given.address}, does not answer. If it is lost, prepare a new server, and add:"
            yield f"  --store {shlex.quote(self._argument(f'sftp://USER@HOST/FOLDER?name={given.name}'))}"
        elif given.store.kind.has_keeper:
            yield f"On {given.store.host} ({given.name}), change the user's password, and allow only this SSH key:"
            yield f"  {self.public_key(given)}"
        elif access.has_new_key:
            yield f"At the provider of {given.name}, {given.address}, delete the stolen access key. It still works."
        else:
            variables = together([variable_of(given.name, each) for each in given.store.kind.credentials])
            yield (
                f"At the provider of {given.name}, {given.address}, delete the stolen access key, create a new one, "
                "and disable the lifecycle rule `keep`, if there is one."
                + " The last new key was refused." * bool(self.lock_out.with_new_key(given))
                + f" Put the new key into {variables}." * (not self._dialogue.interactive)
            )


def _news(store: Store) -> str:
    return f"After the chosen time, {store.name}, {store.address}, has replaced {store.replaces}"
