"""Reads the CRM's tables directly, so that the demo of an incident does not rely on what the CRM reports."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg

from threefold_crm.demo.incident_outcome import OutreachVerdict, judge_outreach

_CONTACTS = "SELECT lower(email), do_not_contact FROM crm.contacts WHERE email <> '' AND deleted_at IS NULL"
_WAVES = """
    SELECT lower(m.to_address), r.wave FROM crm.outreach_recipients r JOIN crm.outgoing_mail m ON m.id = r.mail_id"""
_TIMELINE = "SELECT kind || ': ' || text FROM crm.incident_entries WHERE incident_id = %s ORDER BY at, position"
_SCRIPT = "SELECT id::text FROM crm.plan_scripts WHERE scenario = %s AND channel = 'mail' ORDER BY id"


def compare_outreach(conninfo: str, received: Sequence[str]) -> OutreachVerdict:
    with psycopg.connect(conninfo) as connection:
        contacts = connection.execute(_CONTACTS).fetchall()
        waves: dict[str, int] = dict(connection.execute(_WAVES).fetchall())
    willing = {address for address, opted_out in contacts if not opted_out}
    return judge_outreach(received, waves, willing, {address for address, opted_out in contacts if opted_out})


def timeline_of(conninfo: str, incident: str) -> list[str]:
    with psycopg.connect(conninfo) as connection:
        return [line for (line,) in connection.execute(_TIMELINE, [incident])]


def mail_script_of(conninfo: str, scenario: str) -> str:
    """The id of the scenario's e-mail script; empty if it has none."""
    with psycopg.connect(conninfo) as connection:
        return next((id_ for (id_,) in connection.execute(_SCRIPT, [scenario])), "")
