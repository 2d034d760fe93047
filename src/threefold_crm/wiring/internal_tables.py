"""The CRM's tables that no undo changes. Every `records watch` reads them, so this imports nothing of the CRM."""
# ruff: noqa: S608 - the query has only constants

from __future__ import annotations

from typing import Final

IS_CRM: Final = """
    SELECT has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_proc p ON pronamespace = n.oid
    WHERE nspname = 'crm' AND relname = 'erasures' AND proname = 'write_log'"""
# Besides logs and queues, these hold copies of personal data that no id connects to a person.
# An undo of the mail tables would send or file a message a second time.
INTERNAL: Final = {
    *("log", "erasures", "doubted_erasures", "migrations", "deliveries", "webhook_feed", "batches", "views"),
    *("imports", "import_chunks", "import_records", "import_account_keys", "import_meanings"),
    *("outgoing_mail", "mail_server", "mail_tokens", "mail_references", "incoming_mail", "mailboxes", "mail_copies"),
    *("accepted_lists", "case_activity", "case_reads", "notifications", "notification_choices"),
    *("incidents", "incident_entries", "incident_steps", "incident_scopes", "damage_costs"),
    *("outreach_messages", "outreach_recipients", "outreach_attempts", "plan_reminders"),
    *("desk_customers", "desk_feed"),
    "desk_announced_reports",
}
INTERNAL_TABLES: Final = f"""
    SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE EXISTS ({IS_CRM})
    AND (nspname = 'edge' OR nspname = 'crm' AND relname = ANY ('{{{",".join(sorted(INTERNAL))}}}'))"""
