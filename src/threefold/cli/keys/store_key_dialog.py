"""Leads the user through the change of one store's access key. The other two stores protect the saves meanwhile."""

from __future__ import annotations

from threefold.cli.recover.lock_out_dialog import LockOutDialog
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.init.after_attack_steps import replace_key_command
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.lock_out import KeyState
from threefold.host.init.store_key_change import StoreKeyChange
from threefold.kernel.output.words import together
from threefold.settings.no_credentials import variable_of


class StoreKeyDialog:
    """Says what only a person can do at the store, and tests the result."""

    def __init__(self, change: StoreKeyChange, output: Output) -> None:
        self.keys = change.keys
        self._change = change
        self._output = output
        self._prompts = LockOutDialog(change.lock_out, Dialogue(), output)

    @property
    def is_done(self) -> bool:
        return self.keys.state is KeyState.LOCKED

    def test(self) -> None:
        """Test the keys, also a bucket's new one from the variables, and use the new key if it works."""
        self._prompts.get_bucket_key(self.keys.given, Dialogue())
        self._test()

    def _test(self) -> None:
        execute(self._change.lock_out.test([self.keys]), self._output)
        self._change.advance()
        if self.is_done:
            self._output.note(f"{self.keys.given.name} takes the new key, and refuses the former one")

    def lead(self, dialogue: Dialogue) -> None:
        """Go on until the store takes only the new key, or the user puts that off."""
        while dialogue.interactive and not self.is_done:
            dialogue.say("\n".join(["", *self.step(dialogue)]))
            if self.keys.has_new_key or self.keys.given.store.kind.has_keeper:
                if dialogue.ask("Press Enter when that is done, or type 'later'").lower() == "later":
                    return
            elif not self._prompts.get_bucket_key(self.keys.given, dialogue):
                return
            self._test()

    def command(self) -> str | None:
        """Return the line that is left to run on a server with threefold-sftp."""
        given = self.keys.given
        if self.is_done or not (given.store.kind.has_keeper and self.keys.has_program):
            return None
        return replace_key_command(given.store, self._prompts.public_key(given))

    def step(self, dialogue: Dialogue) -> list[str]:
        """Return the user's next step. An indented line is to be copied."""
        given = self.keys.given
        lines = [f"{given.name} does not answer now."] if self.keys.state is KeyState.SILENT else []
        if command := self.command():
            return [*lines, f"On {given.store.host} ({given.name}), run:", f"  {command}"]
        if given.store.kind.has_keeper:
            action = f"On {given.store.host} ({given.name}), change the user's password, and allow only this SSH key:"
            return [*lines, action, f"  {self._prompts.public_key(given)}"]
        place = f"At the provider of {given.name}, {given.address},"
        if self.keys.has_new_key:
            return [f"{place} delete the former access key. The new one is in use."]
        if self.keys.state is KeyState.NEEDS_NEW_KEY and self._change.lock_out.with_new_key(given):
            lines.append(f"{given.name} has refused the last new key.")
        variables = together([variable_of(given.name, part) for part in given.store.kind.credentials])
        ending = "" if dialogue.interactive else f", and put it into {variables}"
        return [*lines, f"{place} create a second access key{ending}."]
