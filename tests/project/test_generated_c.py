"""Finds two causes of crashes in the C code that Cython has generated.

- Cython takes a reference to each argument of a C-level call, but not to its receiver:
  `a.b.method()` passes `a->b` as it is. If other code replaces `b` during the call, the method goes
  on with a freed object. The remedy is a local variable, which holds a reference.
- An atomic section that releases the GIL lets other threads change or free what it has checked.
  `test_atomic_sections.py` runs the sections, and so misses a wait that happens only under load.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.call_graph import CallGraph

pytestmark = pytest.mark.extra

ROOT = Path(__file__).resolve().parents[2]

# The functions in which a replaceable field may be a receiver.
EXCEPTIONS = {
    # It is set once, by `_set_up`, right after `__new__`.
    "BlockState._client": {
        "BlockState._entered",
        "KindOfBlock.begin",
        "Group.entered",
    },
    # These functions hold the client's lock, and so does all code that replaces the fields.
    "Connection.dial": {"Connection.next_address"},
    "Node.connection": {
        "Cluster._drain",
        "Cluster._must_wait",
        "Cluster.submit",
        "LoginRefresher._apply",
        "Topology.check_identity",
    },
    "Node.spare": {"Node.check_spare"},
}

RELEASES_GIL = r"PyEval_SaveThread\("
RUNS_PYTHON = (
    r"Object_(Fast|Vector)?[Cc]all\w*\(|CallUnboundCMethod|PyErr_CheckSignals\(|PyIter_Send\("
    r"|Yield_From\(|GetIterNextFunc\(|__Pyx_Import\("
)
# Freeing an object can run a finalizer. An allocation counts too, as a precaution.
RUNS_FINALIZER = r"DECREF\w*\(|Py(List|Tuple|Dict|Set)_New\w*\(|tp_new\w*\(|NewRef\("


def borrowed_receivers(graph):
    """Yield (field, function, explanation) for each call during which the field can be freed."""
    writers = graph.replaced_fields()
    chains = graph.reaching(re.compile(f"{RELEASES_GIL}|{RUNS_PYTHON}|{RUNS_FINALIZER}"))
    for function in graph.functions.values():
        for line, callees, arguments in function.calls:
            if not (found := [chains[each] for each in callees if each in chains]):
                continue
            fields = {field for each in arguments for field in graph.fields_on(function, each)}
            for field in fields & writers.keys():
                yield (
                    field,
                    function.name,
                    f"{line.file}:{line.number}: `{line.source}` borrows {field}, which "
                    f"{min(writers[field])} replaces; other code runs in {' > '.join(min(found))}",
                )


def atomic_marks(sources):
    """The file and line number of each "# Atomic:" comment."""
    return {
        (path.relative_to(sources).as_posix(), number)
        for pattern in ("*.py", "*.pyx", "*.pxi")
        for path in sources.rglob(pattern)
        for number, text in enumerate(path.read_text().splitlines(), 1)
        if "# Atomic:" in text
    }


def atomic_sections(graph, marks):
    """Yield (mark, function, lines): the lines from each mark to the end of its function."""
    for function in graph.functions.values():
        for file, number in marks:
            lines = [line for line in function.lines if line.file == file]
            after = [line for line in lines if line.number > number]
            if 0 < len(after) < len(lines):
                yield (file, number), function, after


def gil_releases(graph, marks):
    """Yield (function, explanation) for each line of an atomic section that can release the GIL."""
    chains = graph.reaching(re.compile(RELEASES_GIL))
    for _, function, lines in atomic_sections(graph, marks):
        found = [(line, [function.name]) for line in lines if re.search(RELEASES_GIL, line.code)]
        for line, callees, _ in function.calls:
            if line in lines:
                found += [(line, chains[each]) for each in callees if each in chains]
        for line, chain in found:
            yield function.name, f"{line.file}:{line.number}: `{line.source}`: {' > '.join(chain)}"


@pytest.fixture(scope="module")
def graph():
    """The graph of the tree's last build. A build for coverage puts the C beside the sources."""
    files = []
    for types in sorted((ROOT / "src").rglob("*.pxd")):
        if types.with_suffix(".pyx").exists() or types.with_suffix(".py").exists():
            beside = types.with_suffix(".c")
            built = ROOT / "build/cython" / beside.relative_to(ROOT / "src")
            files.append(built if built.exists() else beside)
    return CallGraph(files)


def test_no_call_borrows_a_receiver_that_other_code_can_free(graph):
    found = list(borrowed_receivers(graph))
    faults = sorted(text for field, name, text in found if name not in EXCEPTIONS.get(field, ()))
    assert not faults, "load each receiver into a local variable:\n" + "\n".join(faults)
    allowed = {(field, name) for field, names in EXCEPTIONS.items() for name in names}
    assert not allowed - {each[:2] for each in found}, "an exception is unused"


def test_no_atomic_section_can_release_the_gil(graph):
    faults = sorted(text for _, text in gil_releases(graph, atomic_marks(ROOT / "src")))
    assert not faults, "\n".join(faults)


def test_the_locking_code_does_not_use_dict_copy(graph):
    """On free-threaded CPython 3.14, that call makes later uses of the dict release the GIL."""
    lines = [line for function in graph.functions.values() for line in function.lines]
    lines = [line for line in lines if "_locking/" in line.file]
    assert lines
    faults = {f"{line.file}:{line.number}" for line in lines if "PyDict_Copy(" in line.code}
    assert not faults, "copy these dicts by `{} | other`"


def test_each_atomic_section_is_found_in_the_generated_code(graph):
    marks = atomic_marks(ROOT / "src")
    assert marks
    assert {mark for mark, _, _ in atomic_sections(graph, marks)} == marks


def test_the_graph_follows_calls_across_modules_and_into_overrides(graph):
    chains = {chain[0] for chain in graph.reaching(re.compile(RELEASES_GIL)).values()}
    assert {"ClientLock.take", "ThreadDriver.catch_up", "Deadlines.refresh"} <= chains


FAULTY = """\
# cython: auto_pickle=False
cimport cython

cdef class Part:
    cdef object value
    cdef int count
    cdef int inherited(self) noexcept:
        return 0
    cdef int releases(self) noexcept:
        with nogil:
            pass
    cdef int calls(self) except -1:
        self.value()
    cdef int frees(self) noexcept:
        self.value = None
    cdef int counts(self) noexcept:
        self.count += 1

cdef class Special(Part):
    cdef int inherited(self) noexcept:
        return self.releases()

@cython.final
cdef class Final:
    cdef int releases(self) noexcept:
        with nogil:
            pass

cdef class Whole:
    cdef Part part, fixed
    cdef Final final
    def __init__(self):
        self.fixed = Part()
    def replace(self):
        self.part, self.final = Special(), Final()

    def releases(self):
        self.part.releases()
    def calls(self):
        self.part.calls()
    def frees(self):
        self.part.frees()
    def overridden(self):
        self.part.inherited()
    def direct(self):
        self.final.releases()
    cdef Whole itself(self):
        return self
    def result(self):
        self.itself().part.releases()
    def cast(self, other):
        (<Whole> other).part.releases()
    def generator(self):
        yield self.part.releases()
    def atomic_call(self):
        # Atomic: it is not.
        self.fixed.inherited()
    def atomic_block(self):
        # Atomic: it is not.
        with nogil:
            pass

    def safe(self):
        self.part.counts()
        self.fixed.releases()
        part = self.part
        part.releases()
        # Atomic: it is.
        part.counts()
"""


def test_each_kind_of_fault_is_found_in_the_output_of_this_cython(tmp_path):
    """Without this, a change of Cython's output could leave the tests above nothing to find."""
    (tmp_path / "faulty.pyx").write_text(FAULTY)
    subprocess.run([sys.executable, "-m", "cython", "-3", "faulty.pyx"], cwd=tmp_path, check=True)
    graph = CallGraph([tmp_path / "faulty.c"])
    borrowers = [
        "releases",
        "calls",
        "frees",
        "overridden",
        "direct",
        "result",
        "cast",
        "generator",
    ]
    assert {name for _, name, _ in borrowed_receivers(graph)} == {
        f"Whole.{name}" for name in borrowers
    }
    assert {name for name, _ in gil_releases(graph, atomic_marks(tmp_path))} == {
        "Whole.atomic_call",
        "Whole.atomic_block",
    }
