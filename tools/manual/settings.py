"""Generates the reference of threefold.toml from the sections in settings/sections."""

from __future__ import annotations

import inspect
import posixpath
import re
from collections.abc import Iterator
from datetime import date, timedelta
from pathlib import Path
from typing import Any, Final, Literal, get_args, get_origin

from pydantic import AwareDatetime, BaseModel
from pydantic.fields import FieldInfo
from tools.manual.tables import duration, table

from threefold.settings.sections import snapshot_sections, values
from threefold.settings.sections.sections import Settings

_ABSENT: Final = " Absent: "
# The names of the types, which the page explains. A validator says more than the Python type that it returns.
_BY_VALIDATOR: Final[dict[object, str]] = {
    values.is_reference: "secret",
    values.is_address: "URL",
    values.is_host_and_port: "HOST:PORT",
    snapshot_sections.rate_limit: "rate",
    snapshot_sections.memory_limit: "size",
}
_BY_CLASS: Final[dict[object, str]] = {
    str: "text",
    bool: "boolean",
    int: "integer",
    float: "number",
    timedelta: "duration",
    date: "date",
    AwareDatetime: "time with its zone",
    Path: "path",
}


def sections() -> str:
    """Describe each section with its docstring, and with a table of its keys."""
    blocks = []
    for header, model in tables_of(Settings):
        rows = [row(name, field) for name, field in model.model_fields.items()]
        text = re.sub(r"(?<!\n)\n(?!\n)", " ", inspect.cleandoc(model.__doc__ or ""))
        blocks += [f"## {header}", text, table(("key", "type", "default", "meaning"), rows)]
    return re.sub(r"\]\((docs/[^)]+)\)", _relative_link, "\n\n".join(blocks))


def tables_of(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, type[BaseModel]]]:
    """Yield the header and the model of each table below ``model``, such as "[[drill.plan]]"."""
    for name, field in model.model_fields.items():
        section = _section_in(field.annotation)
        if section is None or prefix + name == "alerts.oauth":  # its key refers to [crm.mail.oauth]
            continue
        is_repeated = get_origin(field.annotation) is tuple
        yield (f"[[{prefix}{name}]]" if is_repeated else f"[{prefix}{name}]"), section
        yield from tables_of(section, f"{prefix}{name}.")


def _section_in(annotation: Any) -> type[BaseModel] | None:
    for each in (annotation, *get_args(annotation)):
        if inspect.isclass(each) and issubclass(each, values.Section):
            return each
    return None


def row(name: str, field: FieldInfo) -> tuple[str, ...]:
    """Return the cells of one key: its name, its type, its default and its meaning."""
    meaning, _, if_absent = (field.description or "").partition(_ABSENT)
    kind = _type(field.annotation, field.metadata) + _bounds(field.metadata)
    default = f"*{if_absent.removesuffix('.')}*" if if_absent else _default(field)
    return f"`{name}`", kind, default, meaning


def _type(annotation: Any, metadata: list[Any]) -> str:
    """Name a type for the reader. Raises KeyError for one that has no name yet."""
    for each in metadata:
        if name := _BY_VALIDATOR.get(getattr(each, "func", None)):
            return name
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        return ", ".join(f"`{each}`" for each in arguments)
    if _section_in(annotation):
        return "tables" if origin is tuple else "table"
    if origin is tuple:
        return f"list of {_type(arguments[0], [])}"
    if origin is dict:
        return f"table of {_type(arguments[1], [])}"
    if arguments:  # Annotated with its metadata, or a union with None
        return _type(arguments[0], list(arguments[1:]))
    return _BY_CLASS[annotation]


def _bounds(metadata: list[Any]) -> str:
    """Name the limits of a value. That an amount is not negative needs no mention."""
    words = {"ge": "from", "gt": "above", "le": "up to", "lt": "below"}
    limits = [(word, getattr(each, name, None)) for name, word in words.items() for each in metadata]
    return "".join(f", {word} {_value(limit)}" for word, limit in limits if limit and not _is_huge(limit))


def _is_huge(limit: object) -> bool:
    """Decide whether a limit only prevents an overflow, so that no user meets it."""
    return isinstance(limit, int) and limit >= 10**9


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    is_empty = field.default in (None, "", (), {}) or isinstance(field.default, BaseModel)
    return "" if is_empty else _value(field.default)


def _value(value: object) -> str:
    if isinstance(value, timedelta):
        return duration(value.total_seconds())
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        return f"{value:g}"
    return str(value)


def _relative_link(link: re.Match[str]) -> str:
    """The source names a page from the repository's root, as its hints do."""
    return f"]({posixpath.relpath(link[1], 'docs/reference')})"
