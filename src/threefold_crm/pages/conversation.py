"""The messages of a conversation as employees see them: with their files, and the state of their e-mail."""

from __future__ import annotations

from threefold_crm.cases import cases
from threefold_crm.mail_in import stored
from threefold_crm.model.permissions import Actor
from threefold_crm.records import attachments, related
from threefold_crm.request_context import Connection, Row


async def with_details(connection: Connection, actor: Actor, messages: list[Row]) -> list[Row]:
    """Add to each message its ``files``, the e-mails that were ``sent`` for it, and the ``mail`` it came from.

    ``as_html``: the mail has HTML, and the text of the message was not edited since.
    """
    if not messages:
        return []
    ids = [message["id"] for message in messages]
    files = await attachments.of_messages(connection, actor, ids)
    sent = await cases.mail_sent_for(connection, ids)
    received = await stored.details_of(connection, ids)
    return [
        message
        | {"files": files.get(id_, []), "sent": sent.get(id_, []), "mail": received.get(id_)}
        | {"as_html": id_ in received and received[id_]["html_digest"] == stored.digest_of(message["body"])}
        for id_, message in zip(ids, messages, strict=True)
    ]


async def first_message(connection: Connection, actor: Actor, case: Row) -> Row | None:
    """The text and the files with which a case was opened, as a message. None if it has neither."""
    message = {name: case[name] for name in ("id", "body", "created_at", "contact_id")}
    author = (await related.titles(connection, {"users": {case["created_by"]}})).get(case["created_by"])
    (first,) = await with_details(connection, actor, [message | {"author": author, "direction": "in"}])
    if not (first["body"] or first["files"] or first["mail"]):
        return None
    return first | {"internal": False, "channel": "mail" if first["mail"] else ""}
