"""Finds, in the source, the kinds of findings whose remedy has a command of Threefold.

The remedy of each `Finding(...)` is followed through the names, functions and parameters of its module, and through
imported names. A remedy that only passes through, such as the hint of an error, belongs to no kind.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import threefold

_SOURCE = Path(threefold.__file__).parent


@cache
def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def _argument(call: ast.Call, place: int, name: str) -> list[ast.expr]:
    plain = not any(isinstance(each, ast.Starred) for each in call.args[:place])
    positional = call.args[place : place + 1] if plain else call.args[-1:]
    return [*positional, *(each.value for each in call.keywords if each.arg == name)]


def _calls(scope: ast.AST, name: str) -> Iterator[ast.Call]:
    for node in ast.walk(scope):
        if isinstance(node, ast.Call) and name in {getattr(node.func, "id", ""), getattr(node.func, "attr", "")}:
            yield node


def _function_of(path: Path, node: ast.AST) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    return next((each for each in _functions(path) if each.lineno <= node.lineno <= each.end_lineno), None)


@cache
def _functions(path: Path) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    return [each for each in ast.walk(_tree(path)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]


def _values(path: Path, name: ast.Name) -> Iterator[tuple[Path, ast.AST]]:
    """Yield what a name can stand for: assigned values, a function, and the arguments for a parameter."""
    function = _function_of(path, name)
    yield from _definitions(path, name.id, [*(ast.walk(function) if function else ()), *_tree(path).body])
    if function:
        parameters = [each.arg for each in function.args.args if each.arg != "self"]
        if name.id in parameters:
            for call in _calls(_tree(path), function.name):
                yield from ((path, each) for each in _argument(call, parameters.index(name.id), name.id))


def _definitions(path: Path, name: str, nodes: list[ast.AST]) -> Iterator[tuple[Path, ast.AST]]:
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Name(found)]) | ast.AnnAssign(target=ast.Name(found)) if found == name:
                if node.value:
                    yield path, node.value
            case ast.FunctionDef(name=found) if found == name:
                results = (each for each in ast.walk(node) if isinstance(each, ast.Return | ast.Yield))
                yield from ((path, each.value) for each in results if each.value)
            case ast.ImportFrom(module=module) if name in [each.name for each in node.names]:
                other = _SOURCE.parent / f"{module.replace('.', '/')}.py"
                if other.is_file() and other.parent.name != "output":
                    yield from _definitions(other, name, _tree(other).body)


def _has_command(path: Path, remedy: ast.AST, seen: set[ast.AST]) -> bool:
    if remedy in seen:
        return False
    seen.add(remedy)
    if any(ast.unparse(call.args[0]) != "''" for call in _calls(remedy, "Command")):
        return True
    owners = {each.value for each in ast.walk(remedy) if isinstance(each, ast.Attribute) and each.attr != "quoted"}
    names = [each for each in ast.walk(remedy) if isinstance(each, ast.Name) and each not in owners]
    return any(_has_command(*value, seen) for name in names for value in _values(path, name))


def _kinds(path: Path, name: ast.AST) -> set[str]:
    """Return the first part of an id. It is empty for one that is only known when the code runs."""
    match name:
        case ast.Constant(str(text)):
            return {text.partition("/")[0]}
        case ast.JoinedStr([first, *_]) | ast.FormattedValue(first) | ast.BinOp(first) | ast.Call(first):
            return _kinds(path, first)
        case ast.Name():
            return {kind for value in _values(path, name) if value[1] is not name for kind in _kinds(*value)}
    return set()


def kinds_with_commands() -> dict[str, str]:
    """Return each kind with a place in the source. Findings whose id is unknown are named after their function."""
    found = {}
    for path in sorted(_SOURCE.rglob("*.py")):
        if "Finding(" not in path.read_text():
            continue
        for call in _calls(_tree(path), "Finding"):
            if any(_has_command(path, each, set()) for each in _argument(call, 3, "remedy")):
                kinds = _kinds(path, _argument(call, 0, "id")[0]) or {f"{_function_of(path, call).name}()"}
                found |= dict.fromkeys(kinds, f"{path.relative_to(_SOURCE)}:{call.lineno}")
    return found
