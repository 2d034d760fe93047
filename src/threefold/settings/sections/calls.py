"""The section [calls]: the telephone system that moves calls between the two contact centres."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from threefold.settings.sections.values import Duration, Reference, Section, clean, is_address, is_reference


def _is_url(text: str) -> str:
    if text.lower().startswith(("env:", "file:")):
        return is_reference(text)
    if urlsplit(is_address(text)).password is not None:
        raise ValueError("the URL contains a password; give it by reference instead: env:NAME or file:PATH")
    return text


def _is_destination(text: str) -> str:
    if not re.fullmatch(r"sips?:[!-~]+", text, re.IGNORECASE):
        raise ValueError("not a SIP address; write it as in the dispatcher's list, such as sip:10.0.1.20:5060")
    return text


def _as_list(value: object) -> object:
    return [value] if isinstance(value, str) else value


Url = Annotated[str, AfterValidator(_is_url), BeforeValidator(clean)]
Destination = Annotated[str, AfterValidator(_is_destination), BeforeValidator(clean)]
Destinations = Annotated[tuple[Destination, ...], BeforeValidator(_as_list)]


class Calls(Section):
    """For [switching calls](docs/howto/switch-calls.md) to the second contact centre. Set `kamailio` or `webhook`."""

    kamailio: Url | None = Field(
        default=None,
        description="The URL of Kamailio's JSON-RPC, such as `http://10.0.0.5:5071/RPC`. Give a URL with a password "
        "as a reference.",
    )
    token: Reference | None = Field(default=None, description="The bearer token that Kamailio requires.")
    group: int = Field(default=1, ge=0, description="The dispatcher's group (set id) that contains both centres.")
    main: Destinations = Field(
        default=(), description="The SIP address of the main centre as in the dispatcher's list, or a list of them."
    )
    second: Destinations = Field(default=(), description="The same for the second centre.")
    webhook: Url | None = Field(
        default=None,
        description="For another telephone system: the URL that receives each switch as a POST with JSON, or a "
        "reference to it.",
    )
    secret: Reference | None = Field(
        default=None, description="The key that signs the webhook's requests. Required with `webhook`."
    )
    ca_file: Path | None = Field(
        default=None, description="A PEM file of certificates to trust, in addition to the system's."
    )
    timeout: Duration = Field(
        default=timedelta(seconds=10),
        gt=timedelta(0),
        le=timedelta(minutes=5),
        description="How long to wait for each answer of the telephone system.",
    )
    automatic: bool = Field(
        default=False, description="Whether `threefold plan serve` moves the calls when the primary site has failed."
    )

    @property
    def configured(self) -> bool:
        return self.kamailio is not None or self.webhook is not None

    @model_validator(mode="after")
    def _one_complete_connector(self) -> Calls:
        if self.kamailio and self.webhook:
            raise ValueError("set either kamailio or webhook, not both")
        if not self.configured and (self.automatic or self.main or self.second or self.token or self.secret):
            raise ValueError("kamailio or webhook is required: the URL of the telephone system")
        if self.kamailio and not (self.main and self.second):
            raise ValueError("kamailio requires main and second: the SIP addresses of the two centres")
        if both := {each.lower() for each in self.main} & {each.lower() for each in self.second}:
            raise ValueError(f"{min(both)} is in both main and second")
        if self.kamailio and self.secret:
            raise ValueError("secret signs a webhook; for kamailio, set token")
        if self.webhook and not self.secret:
            raise ValueError("webhook requires secret, so that the receiver can verify who moves the calls")
        return self
