"""Asks for the secrets that a folder lacks after a recovery, or reads them from variables, and stores them.

Each can be skipped, and no failure here keeps `threefold up` from protecting the database.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from rich.markup import escape

from threefold.cli.init.receiver_check import try_receivers
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import given_stores
from threefold.host.init.from_stores.store_credentials import add_credentials
from threefold.host.init.from_stores.successor import ROLE_PASSWORD
from threefold.host.init.from_stores.waiting_settings import Secret, WaitingSettings, give, waiting_settings
from threefold.host.init.settings_change import store_secret
from threefold.host.init.unattended_choices import Unattended
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.words import together
from threefold.settings.no_credentials import UNKNOWN_BUCKET, store_argument, stores_without_key, variables_of
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.toml_tables import dotted, value_text
from threefold.settings.stored_settings import secrets_of

_KEY_ATTEMPTS = 3


class SecretQuestions:
    """Completes the folder of ``config``. ``given`` and ``stores`` name what has been stored so far."""

    def __init__(self, config: Path, dialogue: Dialogue, output: Output) -> None:
        self.given: list[str] = []
        self.stores: list[str] = []
        self.lost: list[str] = []  # the stores whose key the user has declined to give
        self._config = config
        self._dialogue = dialogue
        self._output = output

    def for_settings(self, *, only_alerts: bool = False) -> None:
        """Complete the settings that wait, test new receivers, and say what is still missing."""
        waiting = [each for each in waiting_settings(self._config) if each.is_for_alerts or not only_alerts]
        if any(not os.environ.get(secret.variable) for each in waiting for secret in each.secrets):
            self._dialogue.say("The stores keep no secrets. Paste each one, or press Enter to go on without it.")
        left = [each for each in waiting if not self._complete(each)]
        if any(each.startswith("alerts.") and each != "alerts.heartbeat" for each in self.given):
            self._test_receivers()
        if left:
            self._warn_of(left)

    def for_stores(self) -> None:
        """Complete each store without a key, unless the settings already have its successor."""
        settings = load(self._config)
        for store in stores_without_key(settings):
            self._complete_store(settings, store)

    def for_role(self, *, asks: bool) -> None:
        """Take the old password of Threefold's own role, for a user who cannot have a new one set."""
        reference = load(self._config).system.password or ""
        if not reference.startswith(local_files.SECRET_PREFIX):
            return
        password = os.environ.get(ROLE_PASSWORD, "")
        if asks and not password:
            self._dialogue.say("Threefold's database role needs its old password. --admin sets a new one instead.")
            password = self._dialogue.ask("The role's password [skip]", secret=True)
        if password:
            store_secret(self._config, reference.removeprefix("file:"), password)

    def _complete(self, waiting: WaitingSettings) -> bool:
        """Get all secrets of some settings, and return whether these are now in use."""
        for path, value in waiting.values.items():  # a secret is given only after its destination was shown
            self._dialogue.say(f"  {value_text(dotted(path))[1:-1]} = {value_text(value)}")
        if not waiting.secrets and not self._agrees("Use it again?"):
            return False
        contents = {}
        for secret in waiting.secrets:
            contents[secret] = self._content(secret)
            if not contents[secret]:
                return False
        try:
            give(self._config, waiting, contents)
        except BadInput as error:
            self._warn(error)
            return False
        self.given += map(dotted, [each.path for each in contents] or waiting.off)
        return True

    def _content(self, secret: Secret) -> str:
        """Return a secret from its variable or from the terminal, or "" if it is skipped."""
        if value := os.environ.get(secret.variable):
            try:
                return secret.content(value)
            except BadInput as error:
                self._output.warn(escape(f"invalid {secret.variable}: {error.message}"))
        question = f"Enter {'the file with ' * secret.is_file}{secret.title} [skip]"
        while (answer := self._dialogue.ask(question, secret=not secret.is_file)).strip():
            try:
                return secret.content(answer)
            except BadInput as error:
                self._dialogue.say(error.message)
        return ""

    def _test_receivers(self) -> None:
        reasons = try_receivers(self._config, Unattended(), self._output)
        if accepted := [name for name, why in reasons.items() if not why]:
            self._output.note(f"sent a test alert to {together(accepted)}")
        if failed := [f"{name} ({why})" for name, why in reasons.items() if why]:
            self._output.warn(escape(f"the test alert to {together(failed)} failed. To correct: threefold alerts set"))

    def _warn_of(self, left: Sequence[WaitingSettings]) -> None:
        secrets = [secret for each in left for secret in each.secrets]
        missing = [secret.title for secret in secrets]
        missing += [f"your consent to {dotted(each.off[0])}" for each in left if not each.secrets]
        how = "To be asked again" if self._dialogue.interactive else "To be asked on a terminal"
        if secrets and not self._dialogue.interactive:
            how = f"Set {together([secret.variable for secret in secrets])}, or use a terminal, and run"
        command = f"threefold init {shlex.quote(str(self._config.parent))} --from-stores"
        self._output.warn(escape(f"still missing: {together(missing)}. {how}: {command}"))

    def _complete_store(self, settings: Settings, store: Store) -> None:
        has_address = not store.url.startswith(UNKNOWN_BUCKET)
        if has_address and _has_own_variables(settings, store) and self._add(store_argument(store), Dialogue()):
            return
        with _without_variables(variables_of(store.name)):
            for _ in range(_KEY_ATTEMPTS):
                if not self._agrees(f"Do you have the key of store {store.name}? Answer no if that store is lost."):
                    if self._dialogue.interactive:
                        self.lost.append(store.name)
                    return
                if self._add(store_argument(store) if has_address else self._asked_address(store), self._dialogue):
                    return

    def _asked_address(self, store: Store) -> str:
        url = self._dialogue.ask("Its URL")
        return f"{url}{'&' if '?' in url else '?'}name={store.name}"

    def _add(self, address: str, dialogue: Dialogue) -> bool:
        """Get a store's key, and keep it if it works."""
        try:
            stores = given_stores([address], dialogue)
            if stores[0].lacks_key:
                return False
            work = add_credentials(load(self._config), stores, lambda text: self._output.warn(escape(text)))
            self.stores += execute(work, self._output)
        except ThreefoldError as error:
            self._warn(error)
            return False
        return True

    def _agrees(self, question: str) -> bool:
        return self._dialogue.ask(f"{question} [y/N]").lower() in {"y", "yes"}

    def _warn(self, error: ThreefoldError) -> None:
        self._output.warn(escape("; ".join(filter(None, (error.message, error.hint)))))


def _has_own_variables(settings: Settings, store: Store) -> bool:
    """Decide whether the store's variables are set, and not to another store's secret.

    `init` numbers unnamed stores by position. So S2_SECRET can still hold the secret of S3, which S2 must not get.
    """
    key, secret = (os.environ.get(name, "").strip() for name in variables_of(store.name))
    try:
        return bool(key or secret) and secret not in secrets_of(settings)
    except ThreefoldError:
        return False


@contextmanager
def _without_variables(names: Sequence[str]) -> Iterator[None]:
    """Hide variables whose values have not worked, so that the terminal is asked instead."""
    hidden = {name: os.environ.pop(name) for name in names if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)
