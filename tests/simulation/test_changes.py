"""The changes of `make mutants`, without its slow build and runs."""

import ast
import re
from fnmatch import fnmatch

import pytest

from simulation.changes import CORE, CORE_FUNCTIONS, draw, find, find_all, with_switches
from simulation.flips import HARMLESS
from simulation.mutants import SOURCES

pytestmark = pytest.mark.extra


def described(source, verb):
    found = [each.what.partition(": ")[2].split(" ", 1) for each in find(f"{source}\n")]
    return [text for said, text in found if said == verb]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("x = a + 1 <= f(b, c)[0] and not d is not None", ["a + 1 <= f(b, c)[0]", "d is not None"]),
        ("f(key=a not in b, other=(c > d) != e)", ["a not in b", "(c > d) != e", "c > d"]),
        ("n += 0 <= i < n", ["0 <= i < n"]),
        ("x = (a ==  # b > c\n    d)", ["a == # b > c d"]),
        ("x = 'a < b' + f'{a == b}'  # a is b", []),
        ("for a, (b, c) in d: x = [e for e in f if e in g]", ["e in g"]),
        ("def f(a) -> int: return a << 1 >> 2", []),
        ("cdef char* p = <char*> f(<void*>&x, <int><long>y)", []),
        ("if <int>a < <int>b or c > <char**>d: pass", ["<int>a < <int>b", "c > <char**>d"]),
        ("cdef int f(Node a not None) except? -1: return a.b != NULL", ["a.b != NULL"]),
    ],
)
def test_a_comparison_is_found_with_its_operands_and_nothing_else_is(source, expected):
    assert described(source, "negate") == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("x = a or not b and c < d", ["a", "not b", "not b and c < d", "c < d"]),
        ("x = a & ~b | c & f(d, e)", ["a", "~b", "c", "f(d, e)"]),
        ("x &= ~a", ["~a"]),
        ("f(&a, <int*>&b, 'c and d')", []),
    ],
)
def test_each_operand_of_and_or_and_a_mask_is_found(source, expected):
    assert described(source, "drop") == expected


@pytest.mark.parametrize(
    ("statement", "expected"), [("a_b |= 3  # c", [7, 3]), ("a_b &= 3", [2, 3]), ("s |= {1}", [6])]
)
def test_a_switch_turns_the_update_of_a_mask_into_an_assignment(statement, expected):
    source = f"if True:\n    {statement}\n"
    found = [each for each in find(source) if ": assign in " in each.what]
    results = []
    for switches in [{}, *({each: "True"} for each in found)]:
        names = {"a_b": 6, "s": set()}
        exec(with_switches(source, dict.fromkeys(found, "False") | switches), names)
        results.append(names["a_b"])
    assert results == expected


def test_each_file_and_function_that_is_named_as_core_has_changes(found):
    places = {(each.file, each.what.partition(":")[0]) for each in found}
    assert {(file, name) for file, names in CORE_FUNCTIONS.items() for name in names} <= places
    assert [each for each in CORE if not any(fnmatch(file, each) for file, _ in places)] == []


def test_each_change_of_a_script_applies_alone_and_none_leaves_a_trace():
    source = "include 'g.lua' -- a or b\nif a < b or c then redis.call('set', k, 'nx') end\n"
    switches = {each: f"<{number}>" for number, each in enumerate(find(source, "script.lua"))}
    planted = with_switches(source, switches)

    def text(on):
        return re.sub(r"@(<\d+>)(.*?)@(.*?)@", lambda each: each[2 + (each[1] != on)], planted)

    assert text(None) == source
    assert {text(on) for on in switches.values()} == {
        source.replace(old, new)
        for old, new in [
            ("include 'g.lua'", "do end"),
            ("a < b or c", "false and (a < b or c)"),
            ("a < b or c", "true or (a < b or c)"),
            ("a < b", "(false and a < b)"),
            ("or c", "or (false and c)"),
            ("<", "<="),
            ("redis.call(", "math.abs(1, "),
            (", 'nx'", ""),
        ]
    }


@pytest.fixture(scope="module")
def found():
    return find_all(SOURCES)


def test_the_comparisons_of_python_files_are_those_that_the_parser_sees(found):
    assert {each.file.rpartition(".")[2] for each in found} == {"py", "pyx", "pxi", "pxd", "lua"}
    for path in (SOURCES / "_locking").rglob("*.py"):
        source, file = path.read_text(), path.relative_to(SOURCES).as_posix()
        parsed = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Compare)]
        negations = [each for each in found if each.file == file and ": negate " in each.what]
        texts = [source[each.start : each.end] for each in negations]
        ours = [ast.parse(f"({text})", mode="eval").body for text in texts]
        assert sorted(map(ast.dump, ours)) == sorted(map(ast.dump, parsed)), file


def test_each_change_that_is_listed_as_harmless_is_still_in_the_sources(found):
    listed = {(file, what) for file, reasons in HARMLESS.items() for what in reasons}
    assert listed - {(each.file, each.what) for each in found} == set()


def test_a_seed_repeats_its_draw_and_a_larger_count_extends_it(found):
    drawn = draw(found, 7, 60)
    assert len(set(drawn)) == 60
    assert draw(found, 7, 80)[:60] == drawn != draw(found, 8, 60)


@pytest.mark.parametrize(
    ("on", "expected"),
    [(None, (True, False)), (0, (False, False)), (1, (False, False)), (2, (True, True))],
)
def test_a_switch_negates_only_its_own_comparison(on, expected):
    source = "(1 < 2) == True, not 1 in [1]\n"
    switches = {each: f"({on} == {number})" for number, each in enumerate(find(source))}
    assert eval(with_switches(source, switches)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [("0 and 2", [0, 2, 0]), ("1 or 2", [1, 2, 1]), ("6 & 3", [2, 3, 6])],
)
def test_a_switch_drops_only_its_own_operand(source, expected):
    def result(on):
        switches = {each: str(on == number) for number, each in enumerate(find(f"{source}\n"))}
        return eval(with_switches(source, switches))

    assert [result(on) for on in (None, 0, 1)] == expected
