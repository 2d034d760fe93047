"""Settings of the whole CRM: office hours, storage limits for customers and the retention of the audit log."""

from __future__ import annotations

from datetime import time
from typing import Annotated, Final
from zoneinfo import available_timezones

from fastapi import Response
from pydantic import AfterValidator, WithJsonSchema
from pydantic import Field as Constraint

from threefold_crm.api import models, replies
from threefold_crm.api.models import WHOLE, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, SuccessResponse, operation
from threefold_crm.clocks import policies
from threefold_crm.clocks.sla import Office
from threefold_crm.model import permissions
from threefold_crm.records import company_settings
from threefold_crm.request_context import Reply, Tx

_TIME_OF_DAY: Final = r"^([01][0-9]|2[0-3]):[0-5][0-9]$"
_TIME_ZONES: Final = frozenset(available_timezones())


def _zone(name: str) -> str:
    """Check that a text is the name of a time zone, and return it."""
    if name not in _TIME_ZONES:
        raise ValueError("must be a time zone like Europe/Berlin")
    return name


Zone = Annotated[
    str,
    AfterValidator(_zone),
    WithJsonSchema({"type": "string", "enum": sorted(_TIME_ZONES), "examples": ["Europe/Berlin"]}),
]
Day = Annotated[int, Constraint(ge=0, le=6), WHOLE]


def _without_duplicates(days: list[int]) -> list[int]:
    if len(set(days)) < len(days):
        raise ValueError("contains a day twice")
    return days


Days = Annotated[
    list[Day],
    AfterValidator(_without_duplicates),
    Constraint(
        min_length=1,
        max_length=7,
        description="The working days, each once; 0 is Monday.",
        json_schema_extra={"uniqueItems": True},
    ),
]


class OfficeSet(RequestModel):
    """The office hours. `opens` must be before `closes`, on the same day; both are local times of the zone."""

    zone: Zone
    opens: Annotated[str, Constraint(pattern=_TIME_OF_DAY, examples=["09:00"])]
    closes: Annotated[str, Constraint(pattern=_TIME_OF_DAY, examples=["17:00"])]
    days: Days


class OfficeHours(ResponseModel):
    zone: str
    opens: Annotated[str, Constraint(pattern=_TIME_OF_DAY)]
    closes: Annotated[str, Constraint(pattern=_TIME_OF_DAY)]
    days: list[int]
    version: int


_FILES: Final = Constraint(
    ge=0, le=company_settings.MAX_FILES, description="The maximum number of files of one customer."
)
_MIB: Final = Constraint(
    ge=0, le=company_settings.MAX_MIB, description="The maximum total size of one customer's files, in MiB."
)
_RETENTION_DAYS: Final = Constraint(
    ge=company_settings.MIN_AUDIT_DAYS,
    le=company_settings.MAX_AUDIT_DAYS,
    description="Audit entries (sign-ins, views, exports) are permanently deleted after this number of days; null: "
    "never. The data log and the erasure ledger are always kept.",
)


class SettingsSet(RequestModel):
    files_per_customer: Annotated[int, _FILES, WHOLE]
    mib_per_customer: Annotated[int, _MIB, WHOLE]
    audit_days: Annotated[int, _RETENTION_DAYS, WHOLE] | None


class SettingsGiven(ResponseModel):
    files_per_customer: int
    mib_per_customer: int
    audit_days: int | None
    version: int


_HOURS_RESPONSE: Final = SuccessResponse(
    200, "The office hours. Some issue clocks run only during these hours.", OfficeHours, headers=("ETag",)
)
_SETTINGS_RESPONSE: Final = SuccessResponse(200, "The settings.", SettingsGiven, headers=("ETag",))
_UNCHANGED_RESPONSE: Final = SuccessResponse(304, "The settings have not changed.", headers=("ETag",))


def _office(found: policies.VersionedOfficeHours) -> Reply:
    """Build the reply that shows the office hours, with their ETag."""
    office = found.office
    shown = {
        "zone": office.zone,
        "opens": f"{office.opens:%H:%M}",
        "closes": f"{office.closes:%H:%M}",
        "days": sorted(office.days),
        "version": found.version,
    }
    return replies.value(shown, headers={"ETag": replies.tag(found.version)})


def _settings(found: company_settings.CompanySettings) -> Reply:
    """Build the reply that shows the settings, with their ETag."""
    shown = {name: getattr(found, name) for name in SettingsGiven.model_fields}
    return replies.value(shown, headers={"ETag": replies.tag(found.version)})


def _conditional(call: Call, reply: Reply) -> Response:
    """Respond with the reply, or with 304 if the client already has its version."""
    if replies.unchanged(call.request, reply.headers["ETag"]):
        return Response(status_code=304, headers={"ETag": reply.headers["ETag"]})
    return replies.response(reply)


@operation(
    "GET",
    "/office",
    name="readOffice",
    summary="Read the office hours",
    tag="settings",
    needs=permissions.Permission.WORK,
    headers=("If-None-Match",),
    responses=(_HOURS_RESPONSE, _UNCHANGED_RESPONSE),
)
async def _get_office_hours(call: Call) -> Response:
    async with call.ctx.read() as connection:
        return _conditional(call, _office(await policies.office_hours(connection)))


@operation(
    "PUT",
    "/office",
    name="setOffice",
    summary="Set the office hours",
    about="For administrators only. Existing due times do not change.",
    tag="settings",
    needs=permissions.Permission.ADMINISTER,
    headers=("If-Match",),
    request_body=Body(OfficeSet),
    responses=(_HOURS_RESPONSE,),
    writes=True,
)
async def _set_office_hours(call: Call) -> Response:
    expected, sent = replies.require_if_match(call.request), call.body
    office = Office(sent.zone, time.fromisoformat(sent.opens), time.fromisoformat(sent.closes), tuple(sent.days))

    async def work(tx: Tx) -> Reply:
        async def current() -> int:
            return (await policies.office_hours(tx.connection)).version

        return _office(await policies.set_office(tx, office, await expected.version(current)))

    return replies.response(await call.ctx.write(work))


@operation(
    "GET",
    "/settings",
    name="readSettings",
    summary="Read the settings of the whole CRM",
    tag="settings",
    needs=permissions.Permission.ADMINISTER,
    headers=("If-None-Match",),
    responses=(_SETTINGS_RESPONSE, _UNCHANGED_RESPONSE),
)
async def _get_settings(call: Call) -> Response:
    async with call.ctx.read() as connection:
        return _conditional(call, _settings(await company_settings.read(connection)))


@operation(
    "PUT",
    "/settings",
    name="setSettings",
    summary="Change the settings of the whole CRM",
    about="For administrators only. The data log records every change.",
    tag="settings",
    needs=permissions.Permission.ADMINISTER,
    headers=("If-Match",),
    request_body=Body(SettingsSet),
    responses=(_SETTINGS_RESPONSE,),
    writes=True,
)
async def _update_settings(call: Call) -> Response:
    expected, values = replies.require_if_match(call.request), models.provided_fields(call.body)

    async def work(tx: Tx) -> Reply:
        async def current() -> int:
            return (await company_settings.read(tx.connection)).version

        return _settings(await company_settings.change(tx, values, await expected.version(current)))

    return replies.response(await call.ctx.write(work))


OPERATIONS: Final = (_get_office_hours, _set_office_hours, _get_settings, _update_settings)
