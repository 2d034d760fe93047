"""How many e-mails of a message enter the queue now. Pure.

They enter at even intervals, and the queue holds only those of a few seconds. So an outage of the mail server builds
no backlog. The limit itself is enforced when an e-mail is claimed (mail_out/outreach_mail.py).
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

_CATCH_UP: Final = timedelta(seconds=2)  # the loop runs about once a second
_QUEUED_SECONDS: Final = 5
_MAX_QUEUED: Final = 100


def share(per_minute: int, next_at: datetime, now: datetime, queued: int) -> tuple[int, datetime]:
    """The number of e-mails, and the next ``next_at``. ``queued``: those that wait for their first attempt."""
    interval = timedelta(minutes=1) / per_minute
    since = max(next_at, now - _CATCH_UP)
    room = min(per_minute * _QUEUED_SECONDS // 60 + 1, _MAX_QUEUED) - queued
    count = max(0, min((now - since) // interval + 1, room))
    return count, since + count * interval
