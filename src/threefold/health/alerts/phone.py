"""Sends a message to a phone, through ntfy, Gotify or Telegram.

Apprise runs in a child process for each message (phone_sender.py), so that no server keeps it in its memory. The child
gets the address through a pipe, because every user can read a process's arguments.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import asdict, dataclass
from typing import Final

from threefold.health.alerts.channels import SOCKET_TIMEOUT_S, AlertReceiver
from threefold.health.alerts.messages import Message
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.network.http_client import HttpRequest, timed_out, try_connection
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.protocols.phone_address import InvalidAddress, PhoneAddress, phone_address
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings

_SENDER: Final = "threefold.health.alerts.phone_sender"
_SENDER_TIMEOUT_S: Final = 25.0
# ntfy takes 4,096 bytes of text, and Telegram 4,096 characters with the title.
_TITLE_BYTES: Final = 200
_TEXT_BYTES: Final = 3500


@dataclass(frozen=True, slots=True)
class Phone:
    address: PhoneAddress

    def try_connection(self) -> None:
        """Test that the service accepts a connection. Raises Unavailable."""
        try_connection(HttpRequest("POST", self.address.server, proxy=True), SOCKET_TIMEOUT_S)

    def send(self, message: Message) -> None:
        """Block until the service has accepted the message. Raises Unavailable."""
        self.try_connection()  # it names the cause, and a retry during an outage then starts no process
        order = {"address": asdict(self.address), **notification_of(message)}
        command = python_command(_SENDER, flags=["-P"])
        try:  # in a session of its own, so that the signal which stops this server does not cut a message off
            sender = start_child(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            raise Unavailable(f"cannot start the sender: {error.strerror}") from None
        with sender:
            try:
                reason, _ = sender.communicate(json.dumps(order).encode(), _SENDER_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                sender.kill()
                raise timed_out(_SENDER_TIMEOUT_S) from None
        if sender.returncode:
            raise Unavailable(reason.decode() or f"the sender ended with code {sender.returncode}")


def receivers(settings: Settings) -> dict[str, AlertReceiver]:
    """Build the receiver of [alerts] phone."""
    address = settings.alerts.phone or ""

    def phone() -> Phone:
        try:
            return Phone(phone_address(settings.secret(address) if address.startswith(REFERENCE_PREFIXES) else address))
        except InvalidAddress as error:
            raise BadInput(f"invalid [alerts] phone: {error.reason}", hint=error.hint) from None

    receiver = AlertReceiver(
        send=lambda message, _: phone().send(message),
        try_connection=lambda: phone().try_connection(),
        read_secrets=phone,
    )
    return {"phone": receiver}


def notification_of(message: Message) -> dict[str, str]:
    """Return the title, the text and the urgency of a message. The text does not repeat the title."""
    text = message.text
    if len(message.subject.encode(errors="replace")) <= _TITLE_BYTES:
        text = text.removeprefix(message.subject).lstrip(":. \n") or text
    title = " ".join(message.subject.split())
    return {"title": _within(title, _TITLE_BYTES), "text": _within(text, _TEXT_BYTES), "urgency": _urgency(message)}


def _urgency(message: Message) -> str:
    if message.event == "fault_ended":
        return "quiet"
    is_urgent = message.event == "mass_change" or message.facts.get("severity") == "critical"
    return "urgent" if is_urgent else "normal"


def _within(text: str, max_bytes: int) -> str:
    """Shorten a text in its middle, because its end says what to do."""
    data = text.encode(errors="replace")
    if len(data) > max_bytes:
        half = max_bytes // 2 - 3
        data = data[:half] + b" ... " + data[-half:]
    return data.decode(errors="ignore")
