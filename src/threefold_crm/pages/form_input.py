"""Read submitted forms as text by field name, and their files. The services validate the values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from fastapi import Request
from starlette.datastructures import UploadFile

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.safe_file_names import safe_name
from threefold_crm.records import attachments
from threefold_crm.records.attachments import NewFile

_MAX_FIELDS = 200
MAX_FILES = 20  # of one form; attach.js has the same limits
MAX_TOTAL_SIZE = 60 * 2**20


async def fields(request: Request) -> dict[str, str]:
    """The text fields of the form. The last value of a repeated field counts.

    This reads the whole body, which `RequestContext.write` needs.
    """
    form = await request.form(max_fields=_MAX_FIELDS, max_files=0)
    return {name: value.replace("\r\n", "\n") for name, value in form.multi_items() if isinstance(value, str)}


async def fields_and_files(request: Request) -> tuple[dict[str, str], list[NewFile]]:
    """The text fields of the form, and the files of its field ``file``. Raises Invalid with the name of a bad file."""
    async with request.form(max_fields=_MAX_FIELDS, max_files=_MAX_FIELDS) as form:
        texts = {name: value.replace("\r\n", "\n") for name, value in form.multi_items() if isinstance(value, str)}
        # A browser sends a file without a name and without content if none was chosen.
        sent = [each for each in form.getlist("file") if isinstance(each, UploadFile) and (each.filename or each.size)]
        _check_limits(sent)
        return texts, [NewFile(each.filename or "", each.content_type or "", await each.read()) for each in sent]


def _check_limits(files: Sequence[UploadFile]) -> None:
    total = 0
    for count, file in enumerate(files, 1):
        name, size = file.filename or "", file.size or 0
        total += size
        if problem := attachments.size_problem(size):
            raise attachments.refusal(name, problem, "remove it, and send a link to it if it is needed")
        if count > MAX_FILES or total > MAX_TOTAL_SIZE:
            problem = f"does not fit: one message takes {MAX_FILES} files with {MAX_TOTAL_SIZE // 2**20} MiB in total"
            raise attachments.refusal(name, problem, "send it with another message")


def message_text(sent: Mapping[str, str], files: Sequence[NewFile]) -> str:
    """The field ``body``. The text of a message that consists of files alone names them. Raises Invalid."""
    if sent.get("body", "").strip():
        return sent["body"]
    if not files:
        required(sent, {"body": "please enter a message, or attach a file"})
    return "Attached: " + ", ".join(safe_name(file.name) for file in files)


def given(sent: Mapping[str, str], *names: str) -> dict[str, Any]:
    """The named fields without the empty ones: an empty form field means that no value is given."""
    return {name: sent[name].strip() for name in names if sent.get(name, "").strip()}


def required(sent: Mapping[str, str], what: Mapping[str, str]) -> None:
    """Raise Invalid if a required field is empty. ``what``: the message for each required field."""
    if missing := {name: text for name, text in what.items() if not sent.get(name, "").strip()}:
        raise Invalid("a field is missing", missing, hint="fill in the marked fields and send the form again")


def id_in_path(text: str) -> UUID:
    """The id in a page's path. A malformed id gives 404."""
    try:
        return UUID(text)
    except ValueError:
        raise NotFound("page not found", hint="go to the start page") from None
