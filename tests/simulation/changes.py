"""The small changes that `flips` makes to the sources, and the switches that turn them on.

In Python and Cython, a change negates a comparison, drops one operand of `and`, `or` or `&`, or
turns `&=` or `|=` into `=`. In Lua, it drops such an operand, a condition, an `include`, a write or
an option such as 'nx'; or it moves a comparison's boundary, as from `<` to `<=`.
"""

import re
from collections import Counter
from fnmatch import fnmatch
from random import Random
from typing import NamedTuple

from simulation import expressions

# What decides who holds a lock. These are all scripts but the wait queue's and the command line's.
CORE = (
    "_locking/batch.py",
    "_locking/by_token.py",
    "_locking/chosen_token.py",
    "_locking/fencing.py",
    "_locking/hold.py",
    "_locking/hold_index.py",
    "_locking/kinds/adopter.py",
    "_locking/kinds/group.py",
    "_locking/kinds/ownership.py",
    "_locking/kinds/readers.py",
    "_locking/renewal/deadlines.py",
    "_locking/renewal/expiry.py",
    "_locking/renewal/extend.py",
    "_locking/renewal/repair_plans.py",
    "_locking/renewal/repairs.py",
    "_locking/renewal/turns.py",
    "_locking/session.py",
    "_locking/transfer.py",
    "_protocol/connection/pipeline.pxi",
    "_protocol/node/pending.pxi",
    "_protocol/node/quarantine.pxi",
    "_protocol/round/renewal_handle.pyx",
    "_protocol/round/round.pyx",
    "_protocol/round/rules.py",
    "_protocol/topology/cluster_node.pxi",
    "_protocol/topology/failover_watch.pxi",
    "_protocol/topology/master.pxi",
    "_protocol/topology/refreshers.pxi",
    "_protocol/*.lua",
    "compat/*.lua",
)
# Of these files, only some functions.
CORE_FUNCTIONS = {
    "_protocol/topology/cluster.pxi": ("_place", "_must_wait"),
    "_protocol/topology/topology.pyx": ("check_identity",),
}
NOT_CORE = "*/queue/*.lua", "*_queue.lua"
FILES = (*CORE, "_locking/*.py", "_locking/*.px[di]", "_protocol/*.py", "_protocol/*.p[xy][dix]")

# How a switch, written "?", wraps its expression, written "_".
PYTHON_SWITCHES = {
    "comparison": "((_) != ?)",
    "and": "(? or _)",
    "or": "(not ? and _)",
    "&": "(-1 if ? else _)",
}
# Before `x &= y` or `x |= y`, a switch gives `x` the value that leaves only `y`.
PYTHON_RESETS = {"&=": "{0} = (-1 if ? else {0}); _", "|=": "{0} = (0 if ? else {0}); _"}
# This leaves out the union of sets, for which no number is neutral.
PYTHON_UPDATE = re.compile(
    r"^ +(?P<statement>(?P<target>[^\s#][^#\n]*?) (?P<operator>[&|]=) (?!\{)[^#\n]*[^#\s])",
    re.MULTILINE,
)
LUA_DROPS = {"and": "(true or _)", "or": "(false and _)"}
LUA_BOUNDARIES = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}
LUA_WRITE = re.compile(
    r"(redis\.)?p?call\((?='(set|psetex|del|pexpire|rpush|zadd|zrem\w*)')"
    r"|(?<!function )expire_with\(",
    re.IGNORECASE,
)
LUA_OPTION = re.compile(r", '(nx|xx|gt|keepttl)'")
LUA_CONDITION = re.compile(r"\b(?:else)?if\s+(.+?)\s+then\b", re.DOTALL)
LUA_INCLUDE = re.compile(r"include '.+'")
# In a script, a switch is "@NAME text if on @ text if off @". `flips` makes the loader choose.
LUA_SWITCH = "@{}{}@{}@"


class Change(NamedTuple):
    """A change to the text of `file` between the offsets `start` and `end`.

    Attributes:
        what: describes the change, and identifies it in its file. It has no line number, so it
            stays the same when other code is edited.
        form: the new text, in which the last "_" stands for the old one.
    """

    file: str
    line: int
    start: int
    end: int
    what: str
    form: str


def _function_at(source, offset):
    """Return the name of the function that contains `offset`, or "module"."""
    depth = len(source)
    for line in reversed([each for each in source[: offset + 1].splitlines() if each.strip()]):
        indent = len(line) - len(line.lstrip())
        if indent < depth and not line.lstrip().startswith((")", "#")):
            depth = indent
            if found := re.match(r" *c?p?def [^(=]*?(\w+)\(", line):
                return found[1]
    return "module"


def _python_changes(source):
    """Yield the start, end, description and form of each change to Python or Cython code."""
    tokens = expressions.python_tokens(source)
    for kind, start, end in expressions.parts(tokens, expressions.PYTHON_DELIMITERS):
        verb = "negate" if kind == "comparison" else "drop"
        what = f"{_function_at(source, start)}: {verb} {source[start:end]}"
        yield start, end, what, PYTHON_SWITCHES[kind]
    for found in PYTHON_UPDATE.finditer(source):
        start, end = found.span("statement")
        what = f"{_function_at(source, start)}: assign in {found['statement']}"
        yield start, end, what, PYTHON_RESETS[found["operator"]].format(found["target"])


def _lua_changes(source):
    """Yield the start, end, description and form of each change to a script."""
    code = re.sub("--.*", lambda comment: " " * len(comment[0]), source)
    tokens = list(expressions.lua_tokens(code))
    for kind, start, end in expressions.parts(tokens, expressions.LUA_DELIMITERS):
        if kind in LUA_DROPS:
            yield start, end, f"drop {code[start:end]}", LUA_DROPS[kind]
            continue
        for word, at, after, _ in tokens:
            if start <= at < end and word in LUA_BOUNDARIES:
                yield (
                    at,
                    after,
                    f"{LUA_BOUNDARIES[word]} in {code[start:end]}",
                    LUA_BOUNDARIES[word],
                )
    for found in LUA_CONDITION.finditer(code):
        yield *found.span(1), f"never {found[1]}", "false and (_)"
        yield *found.span(1), f"always {found[1]}", "true or (_)"
    for found in LUA_INCLUDE.finditer(code):
        # Without any text here, a guarded script would equal the plain one, and `support.world`
        # would confuse the two.
        yield *found.span(), f"drop {found[0]}", "do end"
    for found in LUA_WRITE.finditer(code):
        call = re.match(r"[^(]*\((?:[^()]|\([^()]*\))*\)", code[found.start() :])[0]
        yield *found.span(), f"drop {call}", "math.abs(1, "  # ignores its other arguments
    for found in LUA_OPTION.finditer(code):
        yield *found.span(), f"drop '{found[1]}'", ""


def find(source, file=""):
    """Return the changes to the text of one file, in the order of their places."""
    found, seen = [], Counter()
    search = _lua_changes if file.endswith(".lua") else _python_changes
    for start, end, words, form in sorted(search(source)):
        what = " ".join(words.split())
        seen[what] += 1
        what += f" #{seen[what]}" if seen[what] > 1 else ""
        found.append(Change(file, source.count("\n", 0, start) + 1, start, end, what, form))
    return found


def _matches(file, patterns):
    return any(fnmatch(file, pattern) for pattern in patterns)


def find_all(sources):
    """Return the changes to `FILES` in the folder `sources`, in a fixed order."""
    files = sorted(path.relative_to(sources).as_posix() for path in sources.rglob("*.*"))
    files = [file for file in files if _matches(file, FILES)]
    return [each for file in files for each in find((sources / file).read_text(), file)]


def is_core(change):
    if change.what.partition(":")[0] in CORE_FUNCTIONS.get(change.file, ()):
        return True
    return _matches(change.file, CORE) and not _matches(change.file, NOT_CORE)


def draw(changes, seed, count):
    """Return `count` different changes. A larger count only adds to the end of the list."""
    return Random(seed).sample(changes, len(changes))[:count]


def _around(change, switch):
    """Return the texts to insert before and after the code that `change` applies to."""
    if not change.file.endswith(".lua"):
        before, _, after = change.form.rpartition("_")  # a name before it may contain one too
        return before.replace("?", switch), after.replace("?", switch)
    before, wraps, after = change.form.partition("_")
    if wraps:
        return LUA_SWITCH.format(switch, before, ""), LUA_SWITCH.format(switch, after, "")
    return tuple(LUA_SWITCH.format(switch, before, "_").split("_"))


def with_switches(source, switches):
    """Return `source` with each change in `switches` behind its switch.

    In Python and Cython, a switch is an expression. In Lua, it is a name for `LUA_SWITCH`.
    """
    insertions = []
    # Of two changes to the same text, the one that sorts first here encloses the other.
    nested = sorted(switches, key=lambda each: (each.start, -each.end, "_" not in each.form))
    for depth, change in enumerate(nested, 1):
        before, after = _around(change, switches[change])
        insertions += [(change.start, depth, before), (change.end, -depth, after)]
    for offset, _, text in sorted(insertions, reverse=True):
        source = source[:offset] + text + source[offset:]
    return source
