"""Converts between dataclasses and their stored JSON, by the types of their fields. Pure.

One rule lets the releases read each other's records: a field of a later release is ignored, and a field that an earlier
release did not write gets its default. So a new field needs a default, and no other code.

    declared type                       JSON
    a dataclass, a mapping              object
    tuple, Sequence, list, frozenset    array; a Sequence is read as a tuple
    datetime                            text in ISO 8601
    Enum, Path, Lsn                     the value from which the class is built
    A | B                               the first that fits
    str, int, float, bool, Any          as it is, without a check

`Mandatory`, `NotStored`, `AsStored` and `TextLsn` mark the fields that differ from this. Some records must not get a
new field, because an earlier release rejects it: their modules say so.

The resident processes of the guard and of `up` read their few records by hand, so that they do not load this module.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from functools import cache, partial
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from threefold.kernel.lsn import Lsn

T = TypeVar("T")
_Reader = Callable[[Any], Any]

# Every release writes this field. A record is invalid without it, or with another value in place of a number.
Mandatory = Annotated[T, "mandatory"]
# This field is neither written nor read. It comes from elsewhere, such as the object's key.
NotStored = Annotated[T, "not stored"]
# This field is read as JSON has it, without a conversion or a check.
AsStored = Annotated[T, "as stored"]
# An LSN that is stored in PostgreSQL's notation. Reading an invalid one raises BadInput.
TextLsn = Annotated[Lsn, "text"]

_PLAIN: Final = (str, int, float, bool, Any, object)
_COLLECTIONS: Final = {tuple: tuple, Sequence: tuple, list: list, frozenset: frozenset}


def from_json(kind: type[T], record: Any, /, **given: Any) -> T:
    """Build the dataclass ``kind`` from a JSON object. Raises ValueError if the object does not fit.

    ``given`` has the fields whose values the caller supplies, in place of the stored ones.
    """
    try:
        return _read_record(kind, record, **given)
    except (TypeError, LookupError, AttributeError, OverflowError) as error:
        raise ValueError(f"invalid {kind.__name__}: {error!r}") from error


def load_record(kind: type[T], text: str | bytes, /, **given: Any) -> T:
    """Parse JSON text, and build the dataclass ``kind`` from it as `from_json` does. Raises ValueError."""
    return from_json(kind, json.loads(text), **given)


def reader_of(kind: type[T]) -> Callable[[Any], T]:
    """Return `from_json` for one dataclass."""
    return partial(from_json, kind)


def refuse_later_fields(kind: type[Any], record: Mapping[str, Any]) -> None:
    """Raise ValueError if a record has a field that ``kind`` lacks. For records that must be understood entirely."""
    if later := set(record) - {each.name for each in _plan(kind)}:
        raise ValueError(f"invalid {kind.__name__}: unknown fields {sorted(later)}")


def to_json(value: Any) -> Any:
    """Convert a dataclass, or any value in one, into what `json.dumps` writes. Fields keep their order."""
    if isinstance(value, Enum):
        return value.value
    if value is None or isinstance(value, str | int | float):
        return value
    if is_dataclass(value):
        return {each.name: each.write(getattr(value, each.name)) for each in _plan(type(value))}
    if isinstance(value, Mapping):
        return {key: to_json(each) for key, each in value.items()}
    if isinstance(value, tuple | list):
        return [to_json(each) for each in value]
    if isinstance(value, frozenset | set):
        return sorted(map(to_json, value))
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, PurePath):
        return str(value)
    raise TypeError(f"no JSON form for {type(value).__name__}")


def dump_record(record: object, *, indent: int | None = None) -> bytes:
    """Return a dataclass as the JSON text that `load_record` reads."""
    return json.dumps(to_json(record), indent=indent).encode()


class _StoredField(NamedTuple):
    name: str
    read: _Reader
    write: Callable[[Any], Any]
    is_mandatory: bool


def _make_plan(kind: type[Any]) -> tuple[_StoredField, ...]:
    """Work out how each stored field of a dataclass is converted. This is slow, so it is done once for each class."""
    declared_types = get_type_hints(kind, include_extras=True)
    plan = []
    for each in fields(kind):
        declared = declared_types[each.name]
        marks = getattr(declared, "__metadata__", ())
        if "not stored" not in marks:
            write = str if "text" in marks else to_json
            plan.append(_StoredField(each.name, _reader(declared), write, "mandatory" in marks))
    return tuple(plan)


_plan: Final[Callable[[Any], tuple[_StoredField, ...]]] = cache(_make_plan)


def _read_record(kind: type[T], record: Any, /, **values: Any) -> T:
    if not isinstance(record, Mapping):
        raise TypeError("not a JSON object")
    for name, read, _, is_mandatory in _plan(kind):
        if name not in values and (is_mandatory or name in record):
            values[name] = read(record[name])
    return kind(**values)


def _reader(declared: Any) -> _Reader:
    """Return the function that converts a JSON value into the ``declared`` type."""
    origin, arguments = get_origin(declared), get_args(declared)
    if origin is Annotated:
        return _marked_reader(*arguments)
    if origin in (Union, UnionType):
        choices = [_reader(each) for each in arguments if each is not NoneType]
        return partial(_read_either, choices, NoneType in arguments)
    if origin in (dict, Mapping):
        read_key = int if arguments[0] is int else _reader(arguments[0])  # the keys of JSON are text
        read_value = _reader(arguments[1])
        return lambda found: {read_key(key): read_value(each) for key, each in found.items()}
    if origin is tuple and ... not in arguments:
        readers = [_reader(each) for each in arguments]
        return lambda found: tuple(read(each) for read, each in zip(readers, _array(found), strict=True))
    if origin in _COLLECTIONS:
        collect, read_item = _COLLECTIONS[origin], _reader(arguments[0])
        return lambda found: collect(map(read_item, _array(found)))
    if origin is Literal or declared in _PLAIN:
        return _unchanged
    return _class_reader(declared)


def _marked_reader(declared: Any, *marks: str) -> _Reader:
    if "text" in marks:
        return Lsn.parse
    if "as stored" in marks:
        return _unchanged
    is_checked_number = "mandatory" in marks and declared in (int, float)
    return _class_reader(declared) if is_checked_number else _reader(declared)


def _class_reader(kind: type[Any]) -> _Reader:
    if is_dataclass(kind):
        return partial(_read_record, kind)  # its plan is made on first use, because a record may contain its own kind
    return datetime.fromisoformat if kind is datetime else kind


def _read_either(readers: Sequence[_Reader], is_optional: bool, found: Any) -> Any:
    if found is None and is_optional:
        return None
    for read in readers[:-1]:
        with suppress(TypeError, LookupError):
            return read(found)
    return readers[-1](found)


def _array(found: Any) -> Sequence[Any]:
    if not isinstance(found, list | tuple):
        raise TypeError("not a JSON array")
    return found


def _unchanged(found: Any) -> Any:
    return found
