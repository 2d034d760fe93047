"""Reads from the headers which list or group passed a message on, and who wrote it. Pure.

To pass DMARC, a list can put its own address into From. Google Groups then names the author in X-Original-From and
X-Original-Sender. Mailman names the author in Reply-To or, if replies go to the list, in Cc.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from threefold_crm.mail_in import automatic_mail, mime
from threefold_crm.mail_in.mime import MimePart, Person

_ID: Final = re.compile(r"<([!-;=?-~]{1,200})>[^<>]*$|^([!-;=?-~]{1,200})$")
_POSTING_HEADERS: Final = ("list-post", "mailing-list", "x-beenthere")
_CAMPAIGN_HEADER: Final = re.compile(r"x-csa-complaints|x-mc-user|x-[\w-]{0,20}campaign", re.IGNORECASE)
_CAMPAIGN_SENDER: Final = re.compile(r"(newsletters?|news|marketing)@")
_HOST: Final = re.compile(r"(?:mailto:[^@<>\s]{1,200}@|https?://)([\w.-]+)")
# Any person can get an address there, so it is no group of the company, even if the CRM has one too.
_PUBLIC_PROVIDER: Final = re.compile(
    r"(gmail|googlemail|outlook|hotmail|live|msn|yahoo|aol|icloud|me|gmx|web|t-online|proton|protonmail|mail|yandex|qq"
    r"|ymail|mac|pm|fastmail|zoho|zohomail|tuta|tutanota|hey|posteo|mailbox|freenet|arcor|bluewin|orange|wanadoo|free"
    r"|sfr|laposte|libero|virgilio|tiscali|seznam|wp|o2|onet|interia|online|telia|ziggo|telenet|skynet|btinternet|sky"
    r"|comcast|verizon|att|sbcglobal|bigpond|uol|bol|sapo|ukr|inbox|bk|rambler|163|126|sina|naver|daum|rediffmail)"
    r"(\.com?)?\.[a-z]{2,3}"
)
_GOOGLE_HOSTS: Final = ("googlegroups.com", "groups.google.com")


@dataclass(frozen=True, slots=True)
class MailingList:
    """The list of one message.

    ``id``: its List-Id. ``address``: to which its members write. Each can be empty.
    ``author``: the original sender, if the list has put its own address into From.
    ``is_newsletter``: the message had signs of mass mail before it reached the list.
    ``is_bulk``: it has signs of mass mail that the list itself may have added.
    ``is_doubtful``: the only sign of a list is List-Unsubscribe, which relay services also add to a person's mail.
    """

    id: str = ""
    address: str = ""
    author: Person | None = None
    is_newsletter: bool = False
    is_bulk: bool = False
    is_doubtful: bool = False

    @property
    def domain(self) -> str:
        return domain_of(self.address) or self.id.partition(".")[2]

    def belongs_to(self, own_addresses: Collection[str]) -> bool:
        """Whether the list is the company's: in the CRM's domain, or above or below it."""
        if is_public(self.domain):
            return automatic_mail.is_own_address(self.address, own_addresses)
        return any(are_related(self.domain, domain_of(each)) for each in own_addresses)


def list_of(headers: MimePart, sender: Person, label: str) -> MailingList | None:
    """Return the mailing list that passed a message on, or None if the headers show no list.

    ``sender`` is the person in From. ``label`` is the character set of the headers.
    """
    sign = automatic_mail.sign_of_list(headers)
    if not sign:
        return None
    found = _ID.search(headers.header("list-id").lower()[-300:])
    id_ = found[1] or found[2] if found else ""
    address = _address(headers, id_, sender)
    id_ = id_ if not address or _fits(address, id_) else ""
    id_ = "" if "@" in id_ else id_  # it would pass for an accepted address
    author = _author(headers, sender, label) if address and address == sender.address else None
    is_campaign = any(map(_CAMPAIGN_HEADER.match, headers.keys()))
    return MailingList(
        id_,
        address,
        author,
        is_newsletter=is_campaign or bool(_CAMPAIGN_SENDER.match((author or sender).address)),
        is_bulk=_is_bulk(headers, domain_of(address) or id_.partition(".")[2]),
        is_doubtful=sign == "List-Unsubscribe" and not address,
    )


def domain_of(address: str) -> str:
    return address.partition("@")[2].lower()


def is_public(domain: str) -> bool:
    """Whether the domain is that of a well-known public mail provider."""
    return _PUBLIC_PROVIDER.fullmatch(domain) is not None


def is_within(domain: str, company_domains: Iterable[str]) -> bool:
    """Whether the domain is one of the company's, or above or below one. A public provider's never is."""
    return not is_public(domain) and any(are_related(domain, each) for each in company_domains if not is_public(each))


def are_related(first: str, second: str) -> bool:
    """Whether two domains are the same, or one is part of the other."""
    return "." in first and "." in second and (f".{first}".endswith(f".{second}") or second.endswith(f".{first}"))


def _fits(address: str, id_: str) -> bool:
    """An id counts only with an address of its domain, or any sender could name an author under an accepted id."""
    return f".{id_.replace('@', '.')}".endswith(f".{domain_of(address)}")


def _address(headers: MimePart, id_: str, sender: Person) -> str:
    recipients = headers.addresses("to", "cc")
    named = [each for name in _POSTING_HEADERS for each in mime.addresses_in(headers.header(name))[:1]]
    named += [each for each in headers.addresses("sender") if each in recipients and each != sender.address]
    if " via " in sender.name or "x-original-from" in headers or "x-original-sender" in headers:
        named += [sender.address] if sender.address not in headers.addresses("x-original-sender") else []
    same = (each for each in (*named, *recipients, sender.address) if each.replace("@", ".") == id_)
    return next(same, "") or next((each for each in named if _fits(each, id_)), "") or next(iter(named), "")


def _author(headers: MimePart, sender: Person, label: str) -> Person | None:
    """The author that all headers agree on. A list passes on those that the sender wrote, and adds its own."""

    def others(*names: str) -> list[Person]:
        found = (each for name in names for each in mime.people_in(headers, name, label))
        return [each for each in found if each.address != sender.address]

    name = sender.name.rpartition(" via ")[0].strip("\"' ")
    same_name = [each for each in others("reply-to", "cc") if name and name.lower() in _names_of(each)]
    reply_to = others("reply-to") if name and "x-original-sender" not in headers else []
    found = others("x-original-from", "x-original-sender")
    if not (found and automatic_mail.is_no_reply(found[0].address)):  # a contact form names its user in Reply-To
        found += same_name + (reply_to if found or not same_name else [])
    return Person(found[0].name or name, found[0].address) if len({each.address for each in found}) == 1 else None


def _names_of(person: Person) -> tuple[str, str]:
    return person.name.lower(), person.address.partition("@")[0]


def _is_bulk(headers: MimePart, domain: str) -> bool:
    hosts = _HOST.findall(" ".join(map(str, headers.get_all("list-unsubscribe", [])[:5])).lower())
    precedences = {str(each).lower() for each in headers.get_all("precedence", [])}
    return (
        any(not are_related(each, domain) and each not in _GOOGLE_HOSTS for each in hosts)
        or "list-unsubscribe-post" in headers
        or not precedences.isdisjoint({"bulk", "junk"})
    )
