"""Reads the CSS of a message: its simple rules, and which elements they strike out. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from threefold_crm.mail_in.html_tokens import Token

_COMMENT: Final = re.compile(r"/\*.*?(?:\*/|\Z)|<!--|-->", re.DOTALL)
_PIECE: Final = re.compile(r"([^{}]*+)([{}]|\Z)")
_SELECTOR: Final = re.compile(r"[\w\s.#>*-]{1,200}")  # names, classes, ids, and their descendants
_FEATURE: Final = re.compile(r"[.#]?[\w-]+")
_DECORATION: Final = re.compile(r"(?<![\w-])text-decoration(?:-line)?\s*+:([^;]*+)", re.IGNORECASE)
_STRUCK_TAGS: Final = frozenset({"s", "strike", "del"})
_MAX_RULES: Final = 2000
_MAX_RULES_OF_NAME: Final = 10  # that set the decoration for one tag, class or id


class Rule(NamedTuple):
    selector: str
    declarations: str


def rules_of(sheet: str) -> list[Rule]:
    """The rules with simple selectors, one for each selector. Those within @media and other at-rules are left out."""
    return list(islice(_rules(sheet), _MAX_RULES))


def _rules(sheet: str) -> Iterator[Rule]:
    depth, selectors = 0, ""
    for text, brace in (each.groups() for each in _PIECE.finditer(_COMMENT.sub(" ", sheet))):
        if brace == "{":
            selectors, depth = "" if depth else text.rpartition(";")[2].strip(), depth + 1
        else:
            if selectors and not selectors.startswith("@"):
                names = (each.strip() for each in selectors.split(","))
                yield from (Rule(each, text[:2000]) for each in names if _SELECTOR.fullmatch(each))
            selectors, depth = "", max(depth - 1, 0)


def _strikes(declarations: str) -> bool | None:
    """Whether the declarations strike text out; None if they set no decoration."""
    values = _DECORATION.findall(declarations)
    return "line-through" in values[-1].lower() if values else None


class _Decoration(NamedTuple):
    """A rule that sets the decoration. Of two such rules, the greater one applies."""

    rank: tuple[int, ...]
    strikes: bool
    own: frozenset[str]
    ancestors: frozenset[str]


class Strikes:
    """Follows the start and end tags of a document, and knows whether the text at the current place is struck out."""

    def __init__(self, sheet: str) -> None:
        self._rules: dict[str, list[_Decoration]] = {}
        self._open: list[tuple[bool, frozenset[str]]] = []
        self._ancestors: Counter[str] = Counter({"html": 1, "body": 1})
        for number, rule in enumerate(rules_of(sheet) if "line-through" in sheet.lower() else ()):
            *outer, last = rule.selector.lower().replace(">", " ").split() or [""]
            own, ancestors = _FEATURE.findall(last), _FEATURE.findall(" ".join(outer))
            if own and (strikes := _strikes(rule.declarations)) is not None:
                rank = (rule.selector.count("#"), rule.selector.count("."), len(own + ancestors), number)
                if len(rules := self._rules.setdefault(own[-1], [])) < _MAX_RULES_OF_NAME:
                    rules.append(_Decoration(rank, strikes, frozenset(own), frozenset(ancestors)))

    @property
    def is_struck(self) -> bool:
        return bool(self._open) and self._open[-1][0]

    def start(self, tag: Token) -> None:
        attributes = tag.attributes if self._rules or "text-decoration" in tag.source.lower() else {}
        strikes, features = _strikes(attributes.get("style", "")), frozenset[str]()
        if self._rules:
            classes = (f".{each}" for each in attributes.get("class", "").lower().split())
            features = frozenset({tag.name, f"#{attributes.get('id', '').lower()}", *classes})
            matching = [rule for each in features for rule in self._rules.get(each, ()) if self._fits(rule, features)]
            strikes = max(matching).strikes if matching and strikes is None else strikes
            self._ancestors.update(features)
        self._open.append((self.is_struck or (tag.name in _STRUCK_TAGS if strikes is None else strikes), features))

    def end(self) -> None:
        if features := self._open.pop()[1]:
            self._ancestors.subtract(features)

    def _fits(self, rule: _Decoration, features: frozenset[str]) -> bool:
        return rule.own <= features and all(self._ancestors[each] for each in rule.ancestors)
