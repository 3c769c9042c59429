"""The drawing of comparisons for `make mutants`, without its slow build and runs."""

import ast

import pytest

from simulation.comparisons import draw, find, find_all, with_switches
from simulation.mutants import SOURCES

pytestmark = pytest.mark.extra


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
    assert [each.text for each in find(f"{source}\n")] == expected


@pytest.fixture(scope="module")
def found():
    return find_all(SOURCES)


def test_the_comparisons_of_python_files_are_those_that_the_parser_sees(found):
    assert {each.file.rpartition(".")[2] for each in found} == {"py", "pyx", "pxi", "pxd"}
    for path in (SOURCES / "_locking").rglob("*.py"):
        source, file = path.read_text(), path.relative_to(SOURCES).as_posix()
        parsed = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Compare)]
        texts = [source[each.start : each.end] for each in found if each.file == file]
        ours = [ast.parse(f"({text})", mode="eval").body for text in texts]
        assert sorted(map(ast.dump, ours)) == sorted(map(ast.dump, parsed)), file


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
