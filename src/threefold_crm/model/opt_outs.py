"""Names the three opt-outs of a contact and their sources.

Only ``do_not_contact`` stops a notice about the service. ``no_advertising`` and ``no_calls`` inform employees and the
programs that use the API. The field ``<opt-out>_source`` says who asked for the opt-out, so that an undo removes only
what it had set. It is null while the opt-out is off, and if the source is unknown. The database fills in "employee"
(057-opt-outs.sql). Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

NO_CONTACT: Final = "do_not_contact"
NO_ADVERTISING: Final = "no_advertising"
NO_CALLS: Final = "no_calls"
LABELS: Final = {NO_CONTACT: "Do not contact", NO_ADVERTISING: "No advertising", NO_CALLS: "No calls"}
SOURCE_FIELDS: Final = {name: f"{name}_source" for name in LABELS}
WITHDRAWN_CONSENTS: Final = {NO_ADVERTISING: "consent_mail", NO_CALLS: "consent_phone"}

CUSTOMER: Final = "customer"  # by the link in an e-mail, or by a reply
EMPLOYEE: Final = "employee"  # in a form, or through the API
MERGE: Final = "merge"  # taken over from a contact that was merged into this one
FEED: Final = "feed"  # the application that feeds an emergency desk
IMPORT_PREFIX: Final = "import:"  # followed by the id of the import


def is_from_import(source: str | None) -> bool:
    return source is not None and source.startswith(IMPORT_PREFIX)


def confirmed_sources(changes: Mapping[str, Any], contact: Mapping[str, Any]) -> dict[str, str]:
    """Return the new sources of the imported opt-outs that a change sets again. They then outlive the import's undo."""
    return {
        field: EMPLOYEE
        for name, field in SOURCE_FIELDS.items()
        if changes.get(name) is True and is_from_import(contact.get(field))
    }


def merged_sources(kept: Mapping[str, Any], dropped: Mapping[str, Any]) -> dict[str, str]:
    """Return the new sources of the opt-outs that the kept contact of a merge owes to the dropped one."""
    return {
        field: MERGE
        for name, field in SOURCE_FIELDS.items()
        if dropped[name] and (not kept[name] or (is_from_import(kept[field]) and kept[field] != dropped[field]))
    }
