"""The section [alerts]: which changes `threefold records watch` reports, and to which webhook."""

from __future__ import annotations

from datetime import timedelta
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field

from threefold.settings.values import Duration, Reference, Section, clean, is_address, is_reference

REFERENCE_PREFIXES = ("env:", "file:")


def _is_webhook(text: str) -> str:
    return is_reference(text) if text.startswith(REFERENCE_PREFIXES) else is_address(text)


class Alerts(Section):
    """`threefold records watch`: the alert about a mass change."""

    webhook: Annotated[str, AfterValidator(_is_webhook), BeforeValidator(clean)] | None = Field(
        default=None,
        description="The URL that receives each alert as a POST with JSON. Give a URL that contains a secret by "
        "reference. Absent: alerts go to the log and `threefold status` only.",
    )
    secret: Reference | None = Field(
        default=None, description="The key that signs the webhook's requests, by reference. Absent: no signature."
    )
    rows: int = Field(
        default=1000, ge=1, description="A transaction that updates or deletes this many rows raises an alert."
    )
    table_percent: float = Field(
        default=5,
        gt=0,
        le=100,
        description="A transaction that updates or deletes this percentage of one table raises an alert.",
    )
    table_rows: int = Field(default=50, ge=1, description="The number of rows from which table_percent applies.")
    ignore: tuple[str, ...] = Field(
        default=(), description='Tables that raise no alert, as patterns such as "sessions" or "staging.*".'
    )
    interval: Duration = Field(
        default=timedelta(seconds=10), gt=timedelta(0), description="How often to check for new changes. A duration."
    )
