"""Converts the JSON and XML exports of Zendesk and Freshdesk to a table, with a row for each ticket and each message.

Only these exports have the conversations. They come as a ZIP archive, in which tickets refer to the people of other
files by id. Memory holds one ticket at a time, and the names of the people.
"""

from __future__ import annotations

import codecs
import json
import lzma
import re
import zipfile
import zlib
from collections.abc import Iterator
from typing import IO, Any, Final

from defusedxml import ElementTree

from threefold_crm.exchange import csv_reading, foreign_words, ticket_columns
from threefold_crm.model.crm_errors import Invalid

MAX_FILES: Final = 2_000
MAX_VALUE_BYTES: Final = 16 * 2**20  # of one ticket, or of one JSON object that holds a list of them
_MAX_DEPTH: Final = 30
_PART: Final = re.compile(r"(?i)(?:^|/)(?:all)?(ticket|export|user|agent|organi|compan)[^/]*\.(?:xml|(?:nd)?json)$")
_BETWEEN: Final = re.compile(r"[\s,\[\]]*")
_WRAPPERS: Final = ("helpdesk_ticket", "ticket", "helpdesk_note", "note", "user", "company")
# Where each column is in a ticket or a message. The first filled path counts.
_TICKET: Final = {
    "number": "display_id nice_id id",
    "subject": "subject",
    "body": "description_text description description_html",
    "status": "status_name status status_id",
    "priority": "priority_name priority priority_id",
    "created_at": "created_at",
    "answered_at": "stats.first_responded_at ticket_states.first_response_time",
    "resolved_at": "solved_at dates.solved_at metric_set.solved_at stats.resolved_at ticket_states.resolved_at",
    "updated_at": "updated_at",
    "full_name": "requester.name requester_name req_name",
    "email": "requester.email requester_email email",
    "phone": "requester.phone requester.mobile",
    "account": "organization.name company.name",
    "owner": "assignee.email responder.email assignee.name responder_name assignee_id responder_id",
    "deleted": "deleted",
}
_MESSAGE: Final = {
    "message": "body_text body value plain_body html_body body_html",
    "message_at": "created_at",
    "author": "author.email user.email from_email author.name user.name",
    "public": "public is_public",
    "private": "private",
    "incoming": "incoming author.role",
    "deleted": "deleted",
}
_COLUMNS: Final = (*(_TICKET | _MESSAGE), "files")
Item = dict[str, Any]


class NoTickets(Exception):
    """The file is not such an export."""


class TicketExport:
    """Converts one export of Zendesk or Freshdesk to the rows of a table.

    ``source`` and ``notes`` are complete after the last row.
    """

    def __init__(self) -> None:
        self.source = ""
        self.notes = ["Tags, groups, custom fields and addresses in Cc are not imported."]
        self._named: dict[tuple[bool, str], Item] = {}  # people (True) and companies by id

    def rows(self, file: IO[bytes]) -> Iterator[list[str]]:
        """Yield the header, and then a row for each ticket and each message of the export.

        Raises NoTickets if the file has no tickets, or Invalid for an export that is damaged or over a limit.
        """
        yield [ticket_columns.TARGETS[name].title for name in _COLUMNS]
        try:
            for item in _items(file):
                if "subject" in item and item.keys() & {"requester", "requester_id"}:
                    is_freshdesk = item.keys() & {"display_id", "responder_id", "notes", "conversations", "due_by"}
                    self.source = "Freshdesk" if is_freshdesk else "Zendesk"
                    yield from ([row.get(name, "") for name in _COLUMNS] for row in self._ticket(item))
                else:
                    self._remember(item, is_person="email" in item)
        except (ValueError, SyntaxError, RuntimeError, LookupError, *_ARCHIVE_ERRORS):
            if self.source:
                raise Invalid("the export of tickets is incomplete or damaged", hint="export it again") from None
        if not self.source:
            raise NoTickets

    def _ticket(self, ticket: Item) -> Iterator[dict[str, str]]:
        for person in _listed(ticket, "collaborator"):
            self._remember(person, is_person=True)
        row = self._row(ticket, _TICKET)
        for name in ("status", "priority"):  # a file of bad rows does not show the program
            row[name] = foreign_words.TICKET_CODES[self.source, name].get(row[name], row[name])
        if "true" in (row["deleted"], _text(ticket, "spam")) or row["status"] == "deleted":
            yield {"number": row["number"], "deleted": "true"}
            return
        if not row["email"] and not ticket["requester"] and _NO_USERS not in self.notes:
            self.notes.append(_NO_USERS)
        if comments := _listed(ticket, "comments"):  # Zendesk's description is the first comment, even a private one
            row["body"] = ""
        yield row | {"private": "true" if _text(ticket, "is_public") == "false" else ""}
        requester = _text(ticket, "requester.id requester_id")
        for message in comments or _listed(ticket, "notes", "conversations"):
            cells = self._row(message, _MESSAGE) | {"number": row["number"]}
            if author := _text(message, "author_id user_id"):
                cells["incoming"] = "true" if author == requester else cells["incoming"] or "false"
            yield cells

    def _row(self, item: Item, paths: dict[str, str]) -> dict[str, str]:
        for name in ("requester", "submitter", "assignee", "responder", "author", "user", "organization", "company"):
            is_person = name not in ("organization", "company")
            if isinstance(item.get(name), dict):
                self._remember(item[name], is_person=is_person)
            elif item.get(name):
                item[name] = {"name": item[name]}
            else:
                item[name] = self._named.get((is_person, _text(item, f"{name}_id")))
        files = (_text(each, "file_name filename content_file_name name") for each in _listed(item, "attachments"))
        row = {name: _text(item, each) for name, each in paths.items()}
        return row | {"files": ", ".join(name or "a file" for name in files)}

    def _remember(self, item: Item, *, is_person: bool) -> None:
        if id_ := _text(item, "id"):
            self._named[is_person, id_] = {name: _text(item, name) for name in ("name", "email", "phone", "role")}
        if len(self._named) > csv_reading.MAX_ROWS:
            raise csv_reading.too_many_rows()


_ARCHIVE_ERRORS: Final = (zipfile.BadZipFile, zlib.error, lzma.LZMAError, EOFError, OSError)
_NO_USERS: Final = "Customers lack their email addresses. Import a ZIP archive that also has the export of the users."


def _text(item: Item, paths: str) -> str:
    for path in paths.split():
        value: Any = item
        for key in path.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        if isinstance(value, str | int) and value != "":
            return value.replace("\0", "") if isinstance(value, str) else str(value).lower()
    return ""


def _listed(item: Item, *names: str) -> list[Item]:
    lists = (item[name] for name in names if isinstance(item.get(name), list))
    return [_unwrapped(each) for several in lists for each in several if isinstance(each, dict)]


def _unwrapped(item: Item) -> Item:
    inner = (item[name] for name in _WRAPPERS if isinstance(item.get(name), dict))
    return item if item.keys() & {"subject", "body"} else next(inner, item)


def _items(file: IO[bytes]) -> Iterator[Item]:
    """The people, companies and tickets of a file or of an archive; the tickets last."""
    file.seek(0)
    if file.read(2) != b"PK":
        yield from _items_of_part(file)
        return
    with zipfile.ZipFile(file) as archive:
        parts = {each: found[1].lower() for each in archive.infolist() if (found := _PART.search(each.filename[-200:]))}
        if len(parts) > MAX_FILES or sum(each.file_size for each in parts) > csv_reading.MAX_BYTES:
            limit = f"{MAX_FILES:,} files or {csv_reading.MAX_BYTES // 2**20} MiB unpacked"
            raise Invalid(f"the archive has more than {limit}", hint="split it, and put the users into each archive")
        for each in sorted(parts, key=lambda each: parts[each] in ("ticket", "export")):
            with archive.open(each) as part:
                yield from _items_of_part(part)


def _items_of_part(file: IO[bytes]) -> Iterator[Item]:
    file.seek(0)
    is_xml = file.read(400).lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<")
    file.seek(0)
    for value in _xml_values(file) if is_xml else _json_values(file):
        if not isinstance(value, dict):
            raise ValueError("not a record")  # noqa: TRY004 - the file is invalid
        listed = [] if "subject" in value else _listed(value, "users", "organizations", "tickets", "results")
        yield from listed or [_unwrapped(value)]


def _json_values(file: IO[bytes]) -> Iterator[Any]:
    """The values of a list, or of a file with one value on each line."""
    decoder, parser = codecs.getincrementaldecoder("utf-8-sig")(), json.JSONDecoder(strict=False)
    text, at = "", 0
    while True:
        at = found.end() if (found := _BETWEEN.match(text, at)) else at
        try:
            value, at = parser.raw_decode(text, at)
        except json.JSONDecodeError:
            _check_size(len(text) - at)
            if block := file.read(2**20):
                text, at = text[at:] + decoder.decode(block), 0
            elif at < len(text):
                raise
            else:
                return
        else:
            yield value


def _xml_values(file: IO[bytes]) -> Iterator[Any]:
    """The children of the root, in the shape that they have in JSON."""
    path: list[Any] = []
    start = 0
    for event, element in ElementTree.iterparse(file, ("start", "end"), forbid_dtd=True):
        if event == "start":
            path.append(element)
            _check_size(file.tell() - start)
            if len(path) > _MAX_DEPTH:
                raise ValueError("too deep")
            continue
        path.pop()
        if len(path) == 1:
            yield _plain(element)
            path[0].clear()
            start = file.tell()


def _plain(element: Any) -> Any:
    if element.get("type") == "array" or element.tag in ("comments", "notes", "attachments"):
        return [_plain(child) for child in element]
    return {child.tag.replace("-", "_"): _plain(child) for child in element} or (element.text or "").strip()


def _check_size(size: int) -> None:
    if size > MAX_VALUE_BYTES:
        limit = f"{MAX_VALUE_BYTES // 2**20} MiB"
        raise Invalid(f"an entry of the file is damaged or larger than {limit}", hint=csv_reading.SPLIT_HINT)
