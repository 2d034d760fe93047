"""Turns the errors of `threefold crm mail-in` into the exit code after which a mail server tries again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

import psycopg

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold_crm.model.crm_errors import NotSaved

_REPEAT: Final = "deliver the message again; it is filed only once"


class MailDeferred(Unavailable):
    """The message is not certainly saved. A mail server keeps it after this exit code (EX_TEMPFAIL), and retries."""

    exit_code: ClassVar[int] = 75


@contextmanager
def deferring() -> Iterator[None]:
    """Turn every error into MailDeferred: after any other exit code, a mail server returns the message."""
    try:
        yield
    except NotSaved as error:
        raise MailDeferred(error.message, hint=_REPEAT) from error
    except ThreefoldError as error:
        raise MailDeferred(error.message, hint=error.hint or _REPEAT) from error
    except (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn) as error:
        hint = "start `threefold crm serve` of this version: it updates them"
        raise MailDeferred("the CRM's tables are missing or out of date", hint=hint) from error
    except Exception as error:
        raise MailDeferred(f"unexpected error: {type(error).__name__}: {error}", hint=_REPEAT) from error
