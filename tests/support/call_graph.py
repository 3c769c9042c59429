"""Reads the classes, functions and C-level calls of the C files that Cython has generated."""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

BASES = r"((?:__pyx_base\.)*)"
STRUCT = re.compile(r"^struct __pyx_obj_(\w+) \{\n(.*?)^\};", re.M | re.S)
FUNCTION = re.compile(
    r"^static [^\n(;]*\b(__pyx_(?:f|pf|gb)_\w+)\(([^\n;]*?)\s\{\n(.*?)^\}$", re.M | re.S
)
SOURCE_COMMENT = re.compile(r'/\* "([^"\n]+)":(\d+)\n(.*?)\*/', re.S)
OVERRIDE_CHECK = re.compile(r"/\* Check if overridden in Python \*/.*", re.S)
VARIABLE = re.compile(r"struct __pyx_obj_(\w+) \*(__pyx_\w+)")
SLOT = re.compile(rf"__pyx_vtable_(\w+)\.{BASES}(\w+) = .*\)(__pyx_f_\w+);")
CALL = re.compile(
    rf"\b(__pyx_f_\w+)\(|\(struct __pyx_vtabstruct_(\w+) \*\)[^;]*?__pyx_vtab\)->{BASES}(\w+)\("
)
PATH = r"__pyx_\w+(?:->(?:__pyx_base\.)*\w+)+"
STORE = re.compile(rf"DECREF_SET\(({PATH}),|^\s*({PATH}) = ", re.M)
# A field of a call's result or of a cast, whose class no variable gives.
CAST_OWNER = re.compile(r"\(\(struct __pyx_obj_(\w+) \*\)[^()]+\)->(?!(?:__pyx_base\.)*__pyx_vtab)")
CAST = re.compile(r"\((?:struct )?\w+ ?\*\)|[()\s]")


class Line(NamedTuple):
    """A line of the source, and the C code that was generated for it."""

    file: str
    number: int
    source: str
    code: str


class Call(NamedTuple):
    line: Line
    callees: set  # the C names of the function, or of the method and all its overrides
    arguments: list  # C expressions


@dataclass
class Function:
    name: str  # as in the source: `Class.method` or `module.function`
    types: dict  # the class of each variable
    lines: list
    calls: list = field(default_factory=list)


def split_name(mangled):
    """The innermost scope and the rest of a name such as `3_io_7reactor_Reactor`."""
    scope, rest = "", re.sub(r"^__pyx_[a-z]+_", "", mangled)
    while size := re.match(r"\d+", rest):
        end = size.end() + int(size[0])
        if rest[end : end + 1] != "_" or not rest[end + 1 :].strip("_"):
            break
        scope, rest = rest[size.end() : end], rest[end + 1 :]
    return scope, rest.lstrip("0123456789")


def arguments(code, start):
    """The arguments of the call whose opening parenthesis ends at `start`."""
    depth, found = 0, [""]
    for char in code[start:]:
        depth += (char == "(") - (char == ")")
        if depth < 0:
            break
        if char == "," and not depth:
            found.append("")
        else:
            found[-1] += char
    return [CAST.sub("", each) for each in found]


class CallGraph:
    """The compiled code of all modules. `functions` maps each C name to its `Function`."""

    def __init__(self, c_files):
        self.base, self.fields, self.functions, slots = {}, {}, {}, []
        for path in c_files:
            text = path.read_text()
            for name, body in STRUCT.findall(text):
                self._read_struct(name, body)
            text = text.partition("Code section: module_code")[2]
            text = text.partition("Code section: utility_code_def")[0]
            slots += SLOT.findall(text)
            for name, parameters, body in FUNCTION.findall(text):
                self._read_function(name, parameters, body)
        self.methods = defaultdict(set)
        for owner, bases, method, function in slots:
            self.methods[self._up(owner, bases), method].add(function)
        for function in self.functions.values():
            self._read_calls(function)

    def _read_struct(self, name, body):
        if base := re.search(r"struct __pyx_obj_(\w+) __pyx_base;", body):
            self.base[name] = base[1]
        for kind, attribute in re.findall(r"(?:struct __pyx_obj_(\w+)|Py\w*Object) \*(\w+);", body):
            self.fields[name, attribute] = kind

    def _read_function(self, name, parameters, body):
        types = {variable: kind for kind, variable in VARIABLE.findall(parameters + body)}
        types |= {f"__pyx_cast_{kind}": kind for kind in CAST_OWNER.findall(body)}
        head, *rest = SOURCE_COMMENT.split(CAST_OWNER.sub(r"__pyx_cast_\1->", body))
        lines = [Line("", 0, "", OVERRIDE_CHECK.sub("", head))]
        for file, number, comment, code in zip(*[iter(rest)] * 4, strict=True):
            source = re.search(r" \* (.*?) *# <{14}", comment)[1].strip()
            lines.append(Line(file, int(number), source, code.partition("function exit code")[0]))
        scope, rest = split_name(name)
        written = re.search(r'RefNannySetupContext\("(\w+)"', body)
        self.functions[name] = Function(f"{scope}.{written[1] if written else rest}", types, lines)

    def _read_calls(self, function):
        for line in function.lines:
            for call in CALL.finditer(line.code):
                direct, owner, bases, method = call.groups()
                callees = {direct} if direct else self.methods[self._up(owner, bases), method]
                function.calls.append(Call(line, callees, arguments(line.code, call.end())))

    def _up(self, kind, bases):
        for _ in range(bases.count("__pyx_base")):
            kind = self.base[kind]
        return kind

    def fields_on(self, function, path):
        """The name `Class.field` of each object in an expression such as `a->b->c`."""
        variable, *steps = path.split("->")
        kind, found = function.types.get(variable), []
        for step in steps:
            key = kind and (self._up(kind, step), step.rpartition(".")[2])
            if key not in self.fields:
                return []  # a C value, or a member of a C struct
            if not key[1].startswith("__pyx_"):  # a generator's local variables are fields too
                found.append(f"{split_name(key[0])[1]}.{key[1]}")
            kind = self.fields[key]
        return found

    def replaced_fields(self):
        """The functions that assign each field, other than those that create its object."""
        writers = defaultdict(set)
        for function in self.functions.values():
            new = {"self"} if re.search(r"__c?init__$", function.name) else set()
            for line in function.lines:
                new.update(re.findall(r"(\w+)(?:: \w+)? = \w+\.__new__\(", line.source))
                for path in map("".join, STORE.findall(line.code)):
                    is_new = path.rpartition("->")[0].removeprefix("__pyx_v_") in new
                    fields = self.fields_on(function, path)
                    if fields and not is_new and path.endswith(fields[-1].partition(".")[2]):
                        writers[fields[-1]].add(function.name)
        return writers

    def reaching(self, pattern):
        """For each function that can reach C code with `pattern`, a shortest chain of calls to it.

        `raise` statements are left out, because their function uses no object afterwards.
        """
        callers, chains = defaultdict(set), {}
        for name, function in self.functions.items():
            for call in function.calls:
                for callee in call.callees:
                    callers[callee].add(name)
            lines = [line for line in function.lines if not line.source.startswith("raise")]
            if any(pattern.search(line.code) for line in lines):
                chains[name] = [function.name]
        queue = list(chains)
        for callee in queue:
            for caller in sorted(callers[callee] - chains.keys()):
                chains[caller] = [self.functions[caller].name, *chains[callee]]
                queue.append(caller)
        return chains
