"""The texts that an emergency desk shows to customers, on its public pages and in its e-mails. Pure.

An administrator can replace each of them, so that they are in the company's language. A text may use the placeholders
of its default.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

GROUPS: Final = {
    "Language and times": {"language": "en", "time": "{year}-{month}-{day} {hour}:{minute} {zone}"},
    "The status page": {
        "well": "We know of no disruption",
        "silent": "Our service may be disrupted",
        "silent_text": "Our systems have not answered since {time}.",
        "open": "Our service is disrupted",
        "open_text": "The disruption began on {time}. We are working on it.",
        "restored": "Our service is returning",
        "restored_text": "Our systems have been running again since {time}.",
        "resolved": "The disruption is over",
        "resolved_text": "It ended on {time}.",
        "message": "Our message of {time}",
        "customer": "customer",
        "next_update": "Next update: {time}",
        "overdue": "We promised an update for {time}. We are sorry that it is late.",
        "closed": "For any question, please contact us in the usual way.",
        "sign_in": "For employees: sign in",
    },
    "The form": {
        "form": "Report an issue",
        "form_text": "This form reaches us even while our usual service is interrupted.",
        "name": "Your name",
        "email": "Your e-mail address",
        "phone": "Your telephone number (optional)",
        "subject": "Subject",
        "body": "What has happened?",
        "send": "Send",
        "not_sent": "Your report is not sent yet. Please correct the marked fields.",
        "missing": "Please fill this in.",
        "invalid_email": "Please enter an address like name@example.com.",
        "invalid_phone": "Please enter a number like +49 30 1234567.",
        "invalid_text": "This text is too long, or has a character that we cannot save.",
        "later": "We cannot confirm this just now. Please send it again in a few minutes.",
        "not_saved": "The form has closed, so your text was not saved",
        "thanks": "We have your report",
        "thanks_text": "Its number is {number}. We will answer to {email}, which may take longer than usual.",
        "back": "Back to the state of our service",
    },
    "The page for opting out": {
        "opt_out": "Opt out of our notices",
        "opt_out_text": "You will then get no more notices from us, not even about a disruption or its end.",
        "opt_out_button": "Opt out",
        "opted_out": "You have opted out",
        "opted_out_text": "You will get no more notices from us. We still answer when you write to us.",
        "unknown_link": "This link is not valid",
        "unknown_link_text": "It may be incomplete. Please copy the whole link from our e-mail.",
    },
    "E-mails": {
        "footer_reply": "You can reply to this e-mail.",
        "footer_no_reply": "We may not see e-mail that is sent to this address.",
        "footer_status": "The state of our service, with a form for your issues while it is interrupted:",
        "footer_opt_out": "To get no more notices like this one, opt out here:",
        "footer_copy": "This is a copy of our answer to a customer, who can also read what you write about it.",
        "receipt": "Thank you for your message. We have received it and will answer as soon as we can.",
        "all_clear_subject": "Our service is back",
        "all_clear": "Dear {name},\n\nOur service works again. If you have reported an issue, you do not need to "
        "report it again.\n\nWe are sorry for the inconvenience.",
    },
}
DEFAULTS: Final = {name: text for group in GROUPS.values() for name, text in group.items()}
_PLACEHOLDER: Final = re.compile(r"\{(\w+)\}")
_TIME_PARTS: Final = {
    "year": "%Y",
    "month": "%m",
    "day": "%d",
    "hour": "%H",
    "hour12": "%I",
    "minute": "%M",
    "am_pm": "%p",
    "zone": "%Z",
}


def placeholders_of(name: str) -> list[str]:
    """Return the placeholders that the text with this name may use."""
    return list(_TIME_PARTS) if name == "time" else _PLACEHOLDER.findall(DEFAULTS[name])


@dataclass(frozen=True, slots=True)
class CustomerWords:
    """The texts in use. ``own`` has those that the company has replaced."""

    own: Mapping[str, str] = field(default_factory=dict)

    def text(self, name: str, /, **values: object) -> str:
        """Return a text. Placeholders without a value stay, and a value is not searched for placeholders."""
        written = self.own.get(name) or DEFAULTS[name]
        return _PLACEHOLDER.sub(lambda found: str(values.get(found[1], found[0])), written)

    def time(self, at: datetime) -> str:
        """Write a time in its own time zone."""
        return self.text("time", **{name: at.strftime(code) for name, code in _TIME_PARTS.items()})

    def reply_line(self, *, reads_mailbox: bool) -> str:
        """Return the first line of a footer. It invites a reply only if the desk would get that."""
        return self.text("footer_reply" if reads_mailbox else "footer_no_reply")
