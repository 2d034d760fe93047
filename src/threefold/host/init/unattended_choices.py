"""The choices of `threefold init` that matter when nobody watches: the limit on the wait, and where alerts go."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from pydantic import ValidationError

from threefold.host.init.for_database.dialogue import Dialogue
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.parsing.text_file import plain_blanks
from threefold.kernel.protocols.phone_address import EXAMPLES, names_phone
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES, AlertsSection
from threefold.settings.sections.values import wait_limit

URL_KEYS: Final = ("phone", "webhook", "heartbeat")
_PROPOSED: Final = "30s"
_OPTIONS: Final = {
    "phone": "--alert-phone",
    "webhook": "--alert-webhook",
    "email": "--alert-email",
    "smtp_server": "--smtp-server",
    "heartbeat": "--heartbeat",
}


@dataclass(frozen=True, slots=True)
class Unattended:
    """The user's choices for unattended operation: how long commits wait, and who gets the alerts.

    ``max_wait`` is as the user wrote it; None is no choice, which means "forever". The other fields are for [alerts].
    """

    max_wait: str | None = None
    webhook: str | None = None
    email: Sequence[str] = ()
    smtp_server: str | None = None
    smtp_user: str | None = None
    smtp_password: str | None = field(default=None, repr=False)
    heartbeat: str | None = None
    phone: str | None = field(default=None, repr=False)

    def system_line(self) -> str:
        """The line for [system], if there is a choice."""
        return "" if self.max_wait is None else f"max_wait = {json.dumps(plain_blanks(self.max_wait).strip())}\n"

    def alerts_keys(self) -> dict[str, Any]:
        """Return the keys for [alerts]. They refer to the files of `secrets`."""
        return self._alerts() | {key: local_files.secret_reference(f"alerts.{key}") for key in self._secret_values()}

    def alerts_table(self) -> str:
        """The section [alerts], if there is a receiver."""
        values = self.alerts_keys()
        lines = "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())
        return f"\n[alerts]\n{lines}" if lines else ""

    def secrets(self) -> dict[str, str]:
        """By the name of their file. The address of a phone, a webhook or a heartbeat is a secret too."""
        return {f"alerts.{key}": value for key, value in self._secret_values().items()}

    def check(self) -> None:
        """Validate the choices. Raises BadInput with the name of the invalid option."""
        try:
            wait_limit(self.max_wait)
            AlertsSection(**self._alerts() | ({"smtp_password": "env:X"} if self.smtp_password else {}))
        except ValidationError as error:
            problem = error.errors(include_url=False, include_input=False)[0]
            option = _OPTIONS.get(str(problem["loc"][0]), "") if problem["loc"] else ""
            reason = problem["msg"].removeprefix("Value error, ")
            hint = "e-mail needs --alert-email and --smtp-server; a login also --smtp-user and SMTP_PASSWORD"
            raise BadInput(f"invalid {option or 'alerts'}: {reason}", hint="" if option else hint) from None
        except ValueError as error:
            raise BadInput(f"invalid --max-wait: {error}", hint="for example: --max-wait 30s") from None

    def _alerts(self) -> dict[str, Any]:
        plain = self.smtp_server and not self.smtp_user and is_loopback(self.smtp_server)
        values = {
            "phone": self.phone,
            "webhook": self.webhook,
            "webhook_messages": "grouped" if self.webhook else None,
            "email": list(self.email),
            "smtp_server": self.smtp_server,
            "smtp_tls": "none" if plain else None,  # a relay on this machine rarely has a valid certificate
            "smtp_user": self.smtp_user,
            "heartbeat": self.heartbeat,
        }
        return {key: value for key, value in values.items() if value}

    def _secret_values(self) -> dict[str, str]:
        urls = {key: url for key, url in self._alerts().items() if key in URL_KEYS}
        found = {key: plain_blanks(url).strip() for key, url in urls.items() if not url.startswith(REFERENCE_PREFIXES)}
        return found | ({"smtp_password": self.smtp_password} if self.smtp_password else {})


def from_options(given: Unattended) -> Unattended:
    """Add the mail server's password from the environment, and check all. Raises BadInput."""
    given = replace(given, smtp_password=os.environ.get("SMTP_PASSWORD") if given.smtp_user else None)
    given = _with_phone_recognised(given)
    given.check()
    return given


def _with_phone_recognised(given: Unattended) -> Unattended:
    """Take a webhook at ntfy, Gotify or Telegram as the phone: those show JSON as it is, or refuse it."""
    if given.webhook and not given.phone and names_phone(plain_blanks(given.webhook).strip()):
        return replace(given, phone=given.webhook, webhook=None)
    return given


def completed(given: Unattended, dialogue: Dialogue, *, may_limit: bool = True) -> Unattended:
    """Ask on a terminal for what the options have left open. ``may_limit``: false where a limit is not advisable."""
    if not dialogue.interactive:
        return given
    if given.max_wait is None and may_limit:
        dialogue.say(
            "While the stores cannot be reached, every save in the application waits. After a limit, work goes on "
            "unprotected and an alert is sent; a loss of this site in that time would lose that work."
        )
        question = f'How long may a save wait? A duration, or "forever" [{_PROPOSED}]'
        given = _until_valid(dialogue, lambda: replace(given, max_wait=dialogue.ask(question) or _PROPOSED))
    return with_receivers(given, dialogue)


def with_receivers(given: Unattended, dialogue: Dialogue, default: str = "none") -> Unattended:
    """Ask where alerts go, and for a heartbeat, unless that is given. ``default`` says what no answer means."""
    if not (given.webhook or given.email or given.phone):
        dialogue.say("Alerts can go to an e-mail address, to a webhook's URL, or to a phone:")
        for service, example in EXAMPLES.items():
            dialogue.say(f"  {service:10}{example}")
        given = _until_valid(dialogue, lambda: _with_receiver(given, dialogue, default))
    if not given.heartbeat:
        dialogue.say(
            "A lost machine cannot send an alert. So Threefold calls a monitor elsewhere, such as Healthchecks or "
            "Uptime Kuma, which tells you when the calls end."
        )
        question = f"The URL for this heartbeat [{default}]"
        given = _until_valid(dialogue, lambda: replace(given, heartbeat=_optional(dialogue.ask(question)) or None))
    return given


def _optional(answer: str) -> str:
    """Return "" for an answer that declines in words."""
    return "" if answer.lower() in {"n", "no", "none", "nowhere", "unchanged"} else answer


def _with_receiver(given: Unattended, dialogue: Dialogue, default: str) -> Unattended:
    answer = _optional(dialogue.ask(f"Where do alerts go? [{default}]"))
    if "://" in answer or "@" not in answer:
        return _with_phone_recognised(replace(given, webhook=answer or None))
    server = dialogue.ask("The mail server, as HOST:PORT")
    user = dialogue.ask("Its user [no login]") or None
    password = dialogue.ask("Its password", secret=True) if user else None
    addresses = answer.replace(",", " ").replace(";", " ").split()
    server = f"{server}:587" if server and ":" not in server else server
    return replace(given, email=addresses, smtp_server=server, smtp_user=user, smtp_password=password)


def _until_valid(dialogue: Dialogue, ask: Callable[[], Unattended]) -> Unattended:
    while True:
        try:
            (answer := ask()).check()
        except BadInput as error:
            dialogue.say(error.message.partition(": ")[2])
        else:
            return answer
