"""Files for the tests of imports."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Sequence
from typing import Any

import openpyxl

HUBSPOT_CONTACTS = (
    "Record ID,First Name,Last Name,Email,Phone Number,Mobile Phone Number,Job Title,Company Name,Contact owner,"
    "Lifecycle Stage,Unsubscribed from all email,Marketing contact status,Create Date"
)


def table(rows: Iterable[Sequence[object]], delimiter: str = ",") -> str:
    out = io.StringIO(newline="")
    csv.writer(out, delimiter=delimiter).writerows(rows)
    return out.getvalue()


def workbook(*sheets: Sequence[Sequence[Any]]) -> bytes:
    book = openpyxl.Workbook(write_only=True)
    for rows in sheets:
        sheet = book.create_sheet()
        for row in rows:
            sheet.append(list(row))
    out = io.BytesIO()
    book.save(out)
    return out.getvalue()


def large_export(rows: int) -> bytes:
    """Contacts as HubSpot exports them, about 200 bytes each: 20 for each company, and one bad row in 1,000."""
    lines = (
        f'"{10**10 + at}","Jörg {at % 997}","Müller-{at}",'
        f'"{"wrong.mail" if at % 1000 == 999 else f"p{at}@firm.example"}",'
        f'"+49 30 {at:07}","","Head of purchasing","Nordwind {at // 20} GmbH","Ada Admin","Sales qualified lead",'
        f'"{"true" if at % 50 == 0 else ""}","Marketing contact","2026-03-04 10:15"\n'
        for at in range(rows)
    )
    return (HUBSPOT_CONTACTS + "\n" + "".join(lines)).encode()
