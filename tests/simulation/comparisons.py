"""Find the comparisons in Python and Cython sources, and draw some at random."""

import io
import keyword
import tokenize
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

PACKAGES = "_locking", "_protocol"
SUFFIXES = ".py", ".pyx", ".pxi", ".pxd"
OPERATORS = {"<", "<=", ">", ">=", "==", "!=", "is", "in"}
# What binds less tightly than a comparison, and so ends it. Assignments and `not` are added below.
DELIMITERS = {*keyword.kwlist, ",", ":", ";", "->"} - {"None", "True", "False", "await", "not"}
LAYOUT = tokenize.COMMENT, tokenize.NL, tokenize.INDENT, tokenize.DEDENT


class Comparison(NamedTuple):
    """A comparison with its operands. `start` and `end` are offsets into the text of `file`."""

    file: str
    line: int
    start: int
    end: int
    text: str


@dataclass
class Level:
    """The state of the search inside one pair of brackets."""

    start: tuple[int, int] | None = None  # of the expression since the last delimiter
    compares: bool = False  # that expression has a comparison operator
    wants_operand: bool = True  # so that `<` begins a cast
    in_cast: bool = False
    in_for: bool = False  # between `for` and its `in`


def tokens(source):
    """Yield the tokens of the code. As in Python 3.11, the inside of an f-string has none."""
    depth = 0
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        kind = tokenize.tok_name[token.type]
        depth -= kind == "FSTRING_END"
        if not depth and token.type not in LAYOUT:
            yield token
        depth += kind == "FSTRING_START"


def spans(source):
    """Yield the start and end of each comparison. A chain such as `a < b < c` counts as one."""
    levels, end = [Level()], None
    for token in tokens(source):
        level, word = levels[-1], token.string if token.type in (tokenize.OP, tokenize.NAME) else ""
        if level.in_cast or (word == "<" and level.wants_operand):
            level.start = level.start or token.start
            level.in_cast = word != ">"
        elif word in OPERATORS and not (word == "in" and level.in_for):
            level.compares = level.wants_operand = True
        elif (
            token.type == tokenize.NEWLINE
            or word in DELIMITERS
            or word.endswith(("=", ")", "]", "}"))
            or (word == "not" and not level.start)
        ):
            if level.compares:
                yield level.start, end
            levels[-1] = Level(in_for=word == "for" or (level.in_for and word == ","))
            if word in (")", "]", "}"):
                levels.pop()
                levels[-1].wants_operand = False
        else:
            level.start = level.start or token.start
            level.wants_operand = token.type == tokenize.OP or word in ("not", "await")
            if word in ("(", "[", "{"):
                levels.append(Level())
        end = token.end


def find(source, file=""):
    """Return the comparisons in the text of one file."""
    offsets = [0]
    for line in io.StringIO(source):
        offsets.append(offsets[-1] + len(line))
    found = []
    for span in sorted(spans(source)):
        start, end = (offsets[line - 1] + column for line, column in span)
        found.append(Comparison(file, span[0][0], start, end, " ".join(source[start:end].split())))
    return found


def find_all(sources):
    """Return the comparisons of `PACKAGES` in the folder `sources`, in a fixed order."""
    paths = [path for package in PACKAGES for path in (sources / package).rglob("*")]
    files = sorted(
        path.relative_to(sources).as_posix() for path in paths if path.suffix in SUFFIXES
    )
    return [each for file in files for each in find((sources / file).read_text(), file)]


def draw(comparisons, seed, count):
    """Return `count` different comparisons. A larger count only adds to the end of the list."""
    return Random(seed).sample(comparisons, len(comparisons))[:count]


def with_switches(source, switches):
    """Return `source` with each comparison in `switches` negated while its expression is true."""
    insertions = [(comparison.start, "((") for comparison in switches]
    insertions += [(each.end, f") != {switch})") for each, switch in switches.items()]
    for offset, text in sorted(insertions, reverse=True):
        source = source[:offset] + text + source[offset:]
    return source
