"""Types for single values of threefold.toml: durations, references to secrets, addresses, names."""

from __future__ import annotations

import ipaddress
import re
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Annotated, Final, Literal, get_args, get_origin
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator

from threefold.kernel.parsing.durations import duration as duration  # noqa: PLC0414 - users of the settings import it here
from threefold.kernel.parsing.text_file import plain_blanks, stripped
from threefold.kernel.report import log_event
from threefold.kernel.store_kinds import kind_of, url_forms

_MIN_WAIT: Final = timedelta(seconds=5)
_QUOTES: Final = ('""', "''", "\u201c\u201d", "\u201e\u201c", "\u2018\u2019", "\u201d\u201d")


def is_reference(text: str) -> str:
    kind, _, rest = stripped(text).partition(":")
    if kind.lower() not in {"env", "file"} or not stripped(rest):
        raise ValueError("not a reference to a secret; write env:NAME or file:PATH")
    return f"{kind.lower()}:{stripped(rest)}"


def secret_warning(secret: str) -> str:
    """What looks wrong with a secret, for a warning; "" for nothing. The text contains no character of the secret."""
    if not secret:
        return "is empty"
    if len(secret) > 2 and secret[0] + secret[-1] in _QUOTES:
        return "has quotes around it, which are used as part of it: remove them if they do not belong to it"
    if plain_blanks(secret) != secret:
        return "contains an invisible character or a non-breaking space: type it by hand"
    return ""


@cache
def warn_of_secret(reference: str, warning: str) -> None:
    """Log the warning, once per process."""
    log_event(f"the secret {reference} {warning}", level="warning")


def clean(text: object) -> object:
    """Remove the invisible characters that a copy from a web page can contain."""
    return plain_blanks(text).strip() if isinstance(text, str) else text


def is_address(text: str) -> str:
    try:
        parts = urlsplit(text)
        valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:  # brackets that do not close, a port beyond 65535
        valid = False
    if not valid:
        raise ValueError("not an http or https URL; write one like https://host.example:8443")
    return text


def public_url_warnings(url: str) -> list[str]:
    """What does not work with this public URL."""
    parts = urlsplit(url)
    found = []
    with suppress(ValueError):
        ipaddress.ip_address(parts.hostname or "")
        found.append(
            f"[crm] public_url has an IP address ({parts.hostname}): browsers make passkeys only for a host name, so "
            "users can sign in with passwords alone; give the CRM a host name"
        )
    if parts.path.strip("/"):
        found.append(f"[crm] public_url has a path ({parts.path}), which is ignored: the CRM is served at the root")
    return found


def is_host_and_port(text: str) -> str:
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or int(port) >= 2**16:
        raise ValueError("not an address to listen on; write HOST:PORT, such as 127.0.0.1:8080")
    return text


def is_place(text: str) -> str:
    if not kind_of(text).is_bucket and re.match(r"\w+://([^/@\[]*:.*|[^/]*:[^/]*)@", text):
        raise ValueError('the url contains a password; give it by reference instead: password = "file:PATH"')
    parts = urlsplit(text)
    if not (kind_of(text).scheme and parts.netloc):
        raise ValueError(f"not a store's URL; write {url_forms()}")
    return text


def has_no_password(dsn: str) -> str:
    if re.search(r"\bpassword\s*=|://[^/@]*:[^/@]*@", dsn):
        raise ValueError('the dsn contains a password; give it by reference instead: password = "env:NAME"')
    return dsn


def wait_limit(text: object) -> timedelta | None:
    """Read a limit on the wait of commits; None for "forever". Raises ValueError."""
    if text is None or (isinstance(text, str) and plain_blanks(text).strip().lower() == "forever"):
        return None
    try:
        limit = duration(text)
    except ValueError:
        raise ValueError(f'not a duration: {text!r}; write a number and a unit, such as 30s, or "forever"') from None
    if limit < _MIN_WAIT:
        raise ValueError('it must be at least 5s, or "forever": a shorter wait is part of a normal take-over')
    return limit


Duration = Annotated[timedelta, BeforeValidator(duration)]
WaitLimit = Annotated[timedelta | None, BeforeValidator(wait_limit)]
Reference = Annotated[str, AfterValidator(is_reference)]
Label = Annotated[str, BeforeValidator(clean)]
Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$"), BeforeValidator(clean)]
Dsn = Annotated[str, AfterValidator(has_no_password), BeforeValidator(clean)]
Address = Annotated[str, AfterValidator(is_address), BeforeValidator(clean)]
Listen = Annotated[str, AfterValidator(is_host_and_port), BeforeValidator(clean)]


class Section(BaseModel):
    """One table of the file; an unknown key is an error."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", defer_build=True
    )  # few sections need a validator of their own

    def __repr_name__(self) -> str:
        """Return the name that the repr had in earlier releases, whose processes publish its digest (in_use.py)."""
        return type(self).__name__.removesuffix("Section")

    @field_validator("*", mode="before")
    @classmethod
    def _plain_choice(cls, value: object, info: ValidationInfo) -> object:
        """Accept one of a key's fixed values with capitals or invisible characters."""
        annotation = cls.model_fields[str(info.field_name)].annotation
        is_choice = any(get_origin(each) is Literal for each in (annotation, *get_args(annotation)))
        return plain_blanks(value).strip().lower() if is_choice and isinstance(value, str) else value
