"""Resolves the names in a Python file statically, without running it.

An expression gets a dotted name: after `from redlock import Redlock as R` and `self.dlm = R(...)`,
`self.dlm` is `redlock.Redlock()` in the methods of that class. Imports, simple assignments,
with-statements and annotations are followed. A variable that is also bound in another way, or to
different things, stays unresolved.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from functools import wraps
from typing import Any, NamedTuple, TypeVar

__all__ = ["Made", "Source"]

T = TypeVar("T")


class Made(NamedTuple):
    """The result of a call in the checked source: its dotted name, and the call's arguments."""

    name: str
    positional: list[Any]
    keywords: dict[Any, Any]


class _Scope:
    """The names bound in a module, class or function. `self.x` belongs to the class's scope."""

    def __init__(self, outer: _Scope | None = None, *, is_class: bool = False) -> None:
        self.outer = outer
        self.is_class = is_class
        self.methods: set[str] = set()  # of a class, with those of its bases in the same file
        self.elsewhere: dict[str, _Scope] = {}  # the scope of each `global` or `nonlocal` name
        # Maps a name to its bindings, as (value, scope). A value is an expression, the dotted name
        # of an import, or None if it is unknown.
        self.bound: dict[str, list[tuple[ast.expr | str | None, _Scope]]] = defaultdict(list)

    def bind(self, name: str, value: ast.expr | str | None) -> None:
        self.elsewhere.get(name, self).bound[name].append((value, self))

    def find(self, name: str) -> list[tuple[ast.expr | str | None, _Scope]]:
        scope: _Scope | None = self
        while scope and (name not in scope.bound or (scope.is_class and scope is not self)):
            scope = scope.outer
        return scope.bound[name] if scope else []

    def of_class(self) -> _Scope | None:
        """Return the scope of the nearest enclosing class, or None."""
        scope: _Scope | None = self
        while scope and not scope.is_class:
            scope = scope.outer
        return scope

    def of_module(self) -> _Scope:
        scope = self
        while scope.outer:
            scope = scope.outer
        return scope


def _instance_of(annotation: ast.expr) -> ast.Call:
    """Return the AST of `annotation(**unknown)`, which represents an instance of that type."""
    return ast.Call(annotation, [], [ast.keyword(None, ast.Name("", ast.Load()))])


def _once(unknown: Callable[[], Any]) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Cache a method's result for each AST node. A cycle, as in `x = x`, gives `unknown()`."""

    def decorate(method: Callable[..., T]) -> Callable[..., T]:
        @wraps(method)
        def find(self: Source, node: ast.AST, scope: _Scope) -> T:
            found = self._found[method.__name__]
            if node not in found:
                found[node] = unknown()
                found[node] = method(self, node, scope)
            return found[node]  # type: ignore[no-any-return]

        return find

    return decorate


class Source:
    """A source's syntax tree, with the names of its expressions.

    Args:
        text: the file's content.
        packages: the packages whose names are resolved.
        renamed: (pattern, replacement) pairs, applied to the start of each resolved name, that turn
            aliases into canonical names.

    Attributes:
        nodes: all nodes of the tree, each with its scope.

    Raises:
        SyntaxError, ValueError, RecursionError, MemoryError: the text cannot be parsed.
    """

    def __init__(
        self, text: bytes, packages: Container[str], renamed: Sequence[tuple[str, str]]
    ) -> None:
        self._packages = packages
        self._renamed = renamed
        self._found: dict[str, dict[ast.AST, Any]] = defaultdict(dict)
        self._given: dict[ast.AST, ast.expr] = {}  # maps each assignment target to its value
        self._methods: dict[str, set[str]] = {}  # by the name of their class
        self.nodes: list[tuple[ast.AST, _Scope]] = []
        self._walk(ast.parse(text), _Scope())

    def _walk(self, node: ast.AST, scope: _Scope) -> None:
        self.nodes.append((node, scope))
        self._bind(node, scope)
        if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            scope.bind(node.name, None)
            scope.methods.add(node.name)
            scope = _Scope(scope, is_class=isinstance(node, ast.ClassDef))
        if isinstance(node, ast.ClassDef):
            for base in node.bases:
                scope.methods.update(self._methods.get(ast.unparse(base).partition("[")[0], ()))
            self._methods[node.name] = scope.methods
        for child in ast.iter_child_nodes(node):
            self._walk(child, scope)

    def _bind(self, node: ast.AST, scope: _Scope) -> None:
        match node:
            case ast.Import(names=names):
                for each in names:
                    root = each.name.partition(".")[0]
                    name = each.name if each.asname else root
                    scope.bind(each.asname or root, name if root in self._packages else None)
            case ast.ImportFrom(module=module, names=names, level=level):
                known = not level and (module or "").partition(".")[0] in self._packages
                for each in names:
                    scope.bind(each.asname or each.name, f"{module}.{each.name}" if known else None)
            case ast.Assign(targets=targets, value=value):
                self._given.update(dict.fromkeys(targets, value))
            case ast.NamedExpr(target=target, value=value):
                self._given[target] = value
            case ast.withitem(context_expr=value, optional_vars=ast.expr() as target):
                self._given[target] = value
            case ast.AnnAssign(target=target, value=value, annotation=annotation):
                self._given[target] = value or _instance_of(annotation)
            case ast.arg(arg=name, annotation=annotation):
                scope.bind(name, annotation and _instance_of(annotation))
            case ast.Name(id=name, ctx=ast.Store() | ast.Del()):
                scope.bind(name, self._given.get(node))
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                if owner := scope.of_class():
                    owner.bound[name].append((self._given.get(node), scope))
            case ast.ExceptHandler(name=str(name)) | ast.MatchAs(name=str(name)):
                scope.bind(name, None)
            case ast.Global(names=declared):
                scope.elsewhere.update(dict.fromkeys(declared, scope.of_module()))
            case ast.Nonlocal(names=declared) if scope.outer:
                scope.elsewhere.update(dict.fromkeys(declared, scope.outer))

    @_once(lambda: None)
    def name_of(self, node: ast.AST, scope: _Scope) -> str | None:
        """The dotted name of an expression, or None; `()` stands for what a call returns."""
        name = None
        match node:
            case ast.Name(id=variable):
                name = self._only(scope.find(variable))
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=attribute):
                owner = scope.of_class()
                name = self._only(owner.bound.get(attribute, [])) if owner else None
            case ast.Attribute(value=value, attr=attribute):
                name = self.name_of(value, scope)
                name = name and f"{name}.{attribute}"
            case ast.Call(func=function):
                name = self.name_of(function, scope)
                name = name and f"{name}()"
            case ast.Await(value=value):
                name = self.name_of(value, scope)
        return name and self.renamed(name)

    def renamed(self, name: str) -> str:
        """Return the canonical form of a dotted name that may be an alias."""
        for pattern, text in self._renamed:
            name = re.sub(f"^{pattern}", text, name)
        return name

    def _only(self, bound: list[tuple[ast.expr | str | None, _Scope]]) -> str | None:
        """Return the dotted name that all bindings agree on, or None. `x = None` is ignored."""
        names = {
            value if value is None or isinstance(value, str) else self.name_of(value, scope)
            for value, scope in bound
            if not (isinstance(value, ast.Constant) and value.value is None)
        }
        return names.pop() if len(names) == 1 else None

    @_once(object)
    def value_of(self, node: ast.AST, scope: _Scope) -> Any:
        """Evaluate a literal expression. Sets and tuples become lists.

        A call of a resolved name becomes a `Made`. Anything else becomes a unique `object()`.
        """

        def values(nodes: Sequence[ast.AST]) -> list[Any]:
            return [self.value_of(each, scope) for each in nodes]

        match node:
            case ast.Constant(value=value):
                return value
            case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=int() | float() as number)):
                return -number
            case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Set(elts=items):
                return values(items)
            case ast.ListComp(elt=item) | ast.SetComp(elt=item) | ast.GeneratorExp(elt=item):
                return values([item])
            case ast.Dict(keys=keys, values=items):
                names = [key.value if isinstance(key, ast.Constant) else object() for key in keys]
                return dict(zip(names, values(items), strict=True))
            case ast.Await(value=value):
                return self.value_of(value, scope)
            case ast.Call(args=items, keywords=keywords) if name := self.name_of(node, scope):
                named = {each.arg: self.value_of(each.value, scope) for each in keywords}
                return Made(name, values(items), named)
            case ast.Name(id=variable):
                match scope.find(variable):
                    case [(ast.expr() as bound, where)]:
                        return self.value_of(bound, where)
        return object()
