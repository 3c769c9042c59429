"""Find the comparisons and the operands in Python, Cython and Lua.

`ast` reads only the first of these, so this works on tokens: it groups them by brackets, and splits
each expression at its operators, from the loosest to the tightest.
"""

import io
import keyword
import re
import tokenize
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

COMPARISONS = {"<", "<=", ">", ">=", "==", "!=", "~=", "is", "in"}
OPERATORS = {*COMPARISONS, "and", "or", "not", "await", "#", "..", ".", "~"}
OPERATORS |= {"|", "^", "&", "<<", ">>", "+", "-", "*", "/", "//", "%", "**"}
# What ends an expression. In both languages, so does an assignment.
PYTHON_DELIMITERS = {*keyword.kwlist, ",", ":", ";", "->", "\n", "for in"}
PYTHON_DELIMITERS -= {*OPERATORS, "None", "True", "False"}
LUA_DELIMITERS = {"if", "then", "elseif", "else", "end", "for", "in", "while", "do", ",", "\n"}
LUA_DELIMITERS |= {"local", "function", "return", "break"}
LAYOUT = tokenize.COMMENT, tokenize.NL, tokenize.INDENT, tokenize.DEDENT
LUA_TOKEN = re.compile(r"--.*|#!.*|'[^']*'|\w+|[<>=~]=|\.\.|\S|\n")


class Token(NamedTuple):
    """A token, or a pair of brackets with the tokens `inside`. The numbers are offsets."""

    word: str
    start: int
    end: int
    inside: tuple = ()


def python_tokens(source):
    """Yield the tokens of Python or Cython code.

    A cast counts as a prefix operator. The inside of an f-string has no tokens.
    """
    lines = [0, *accumulate(map(len, io.StringIO(source)))]
    depth, last, in_cast, in_for = 0, "\n", False, False
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        kind, word = tokenize.tok_name[token.type], token.string
        depth -= kind == "FSTRING_END"
        if word and not depth and token.type not in LAYOUT:
            if in_cast or (word == "<" and not _ends_operand(last, PYTHON_DELIMITERS)):
                in_cast, word = word != ">", "~"
            elif word == "for" or (word == "in" and in_for):
                in_for, word = word == "for", "for in"
            yield Token(word, *(lines[line - 1] + at for line, at in (token.start, token.end)))
            last = word
        depth += kind == "FSTRING_START"


def lua_tokens(source):
    """Yield the tokens of a script. A line's end is one, unless the statement goes on."""
    found = [Token(each[0], *each.span()) for each in LUA_TOKEN.finditer(source)]
    found = [each for each in found if not each.word.startswith(("--", "#!"))]
    last = "\n"
    for token, following in pairwise([*found, Token("", 0, 0)]):
        if token.word != "\n" or OPERATORS.isdisjoint({last, following.word}):
            yield token
            last = token.word


def _is_delimiter(word, delimiters):
    return word in delimiters or (word.endswith("=") and word not in COMPARISONS)


def _ends_operand(word, delimiters):
    return not (_is_delimiter(word, delimiters) or word in OPERATORS or word in ("(", "[", "{"))


def _grouped(tokens):
    """Consume `tokens` up to a closing bracket. Returns them, grouped, and that bracket's end."""
    found = []
    for token in tokens:
        if token.word in (")", "]", "}"):
            return tuple(found), token.end
        if token.word in ("(", "[", "{"):
            inside, end = _grouped(tokens)
            token = Token("()", token.start, end, inside)
        found.append(token)
    return tuple(found), 0


def _split(tokens, is_separator):
    return [list(part) for separates, part in groupby(tokens, is_separator) if not separates]


def parts(tokens, delimiters):
    """Yield (kind, start, end) of each comparison, and of each operand of `or`, `and` and `&`.

    The kind is "comparison", or the operator. A chain such as `a < b < c` is one comparison. The
    right side of `&=` is an operand too.
    """
    yield from _parts(_grouped(iter(tokens))[0], delimiters)


def _parts(tokens, delimiters):
    masks = {after.start for before, after in pairwise(tokens) if before.word == "&="}
    for expression in _split(tokens, lambda token: _is_delimiter(token.word, delimiters)):
        if expression[0].start in masks:
            yield "&", expression[0].start, expression[-1].end
        for alternative in (yield from _operands(expression, "or")):
            for condition in (yield from _operands(alternative, "and")):
                yield from _condition(condition, delimiters)
    for token in tokens:
        yield from _parts(token.inside, delimiters) if token.inside else ()


def _operands(tokens, operator):
    """Yield the operands of `operator`, if there are several. Returns their tokens."""
    operands = _split(tokens, lambda token: token.word == operator)
    if len(operands) > 1:
        yield from [(operator, each[0].start, each[-1].end) for each in operands]
    return operands


def _condition(tokens, delimiters):
    while tokens[0].word == "not":
        tokens = tokens[1:]
    if any(token.word in COMPARISONS for token in tokens):
        yield "comparison", tokens[0].start, tokens[-1].end
    # Where no operand precedes it, `&` takes an address.
    tokens = [
        token._replace(word="~")
        if token.word == "&" and not _ends_operand(before.word, delimiters)
        else token
        for before, token in pairwise([Token("(", 0, 0), *tokens])
    ]
    for term in _split(tokens, lambda token: token.word in {*COMPARISONS, "not", "|", "^"}):
        yield from _operands(term, "&")
