"""Checks what will stop the protection later: the role's login, certificates, slots and a replica's sort order."""

from __future__ import annotations

from pathlib import Path

from threefold.health.checks import forecast, replica_order
from threefold.health.checks.context import Context
from threefold.health.checks.forecast_facts import read_forecast
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres.hosts import has_several
from threefold.settings.sections.sections import Settings


async def check_forecast(context: Context) -> list[Finding]:
    """Return the warnings of the forecast (forecast.py), and name what did not answer."""
    primary = context.primary()
    certificates = _certificates(context.settings)
    found = await read_forecast(
        primary,
        certificates,
        context.parts.clock.now(),
        context.timeout_s,
        leader_is_elsewhere=context.leader_is_elsewhere,
    )
    expected = [forecast.ROLE, forecast.SLOTS, *(forecast.CERTIFICATE + whose for whose in certificates)]
    if has_several(primary.dsn):
        expected.append(replica_order.SUBJECT)
    if forecast.SLOTS not in found:
        expected.append(f"{forecast.CERTIFICATE}the primary")
    unknown = [Finding(each, Severity.UNKNOWN, f"no answer for {each}") for each in expected if each not in found]
    return [*filter(None, found.values()), *unknown]


def _certificates(settings: Settings) -> dict[str, str | Path]:
    """Return where the stores' certificates are. A provider renews those of its own endpoints, so they are left out."""
    certificates: dict[str, str | Path] = {}
    for store in settings.store:
        if store.endpoint and store.endpoint.startswith("https:"):
            certificates[f"store {store.name}"] = store.endpoint
            if store.ca_file:
                certificates[f"the authority of store {store.name}"] = settings.path(store.ca_file)
    return certificates
