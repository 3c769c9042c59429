"""The reader of ELF symbol tables, with which native TLS finds a built-in OpenSSL.

It runs in a small C program, so these tests need no such interpreter. `make platforms` has one.
"""

import contextlib
import os
import shutil
import struct
import subprocess
from pathlib import Path

import psutil
import pytest

pytestmark = pytest.mark.linux("ELF files")

PROGRAM = Path(__file__).with_name("find_hidden.c")
INCLUDE = Path(__file__).parents[3] / "src/redlock_fast/_platform/include"
SECTION_SIZE, SYMBOL_SIZE, SHT_SYMTAB = 64, 24, 2


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """A folder with the program in three forms. `shared` has all its code in `libfind.so`."""
    folder = tmp_path_factory.mktemp("built")
    compiler = os.environ.get("CC", "cc").split()
    if sanitizers := os.environ.get("REDLOCK_SANITIZE"):
        compiler += [f"-fsanitize={sanitizers}", "-fno-sanitize-recover=all"]
    for arguments in (
        ("-c", "-fPIC", f"-I{INCLUDE}", PROGRAM, "-o", "find.o"),
        ("find.o", "-pie", "-o", "pie"),
        ("find.o", "-no-pie", "-o", "fixed"),
        ("find.o", "-shared", "-o", "libfind.so"),
        ("-L.", "-lfind", "-Wl,-rpath,$ORIGIN", "-o", "shared"),
    ):
        subprocess.run([*compiler, *arguments], cwd=folder, check=True)
    return folder


@pytest.fixture
def folder(built, tmp_path):
    return shutil.copytree(built, tmp_path / "copy")


@contextlib.contextmanager
def finder(program):
    """Start the program. Yields a function that has it look a name up, and returns its answer."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(program, text=True, **pipes) as process:

        def find(name="wanted"):
            print(name, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        find.process = psutil.Process(process.pid)
        assert find("missing") == "none"  # so it has been loaded
        yield find
    assert process.returncode == 0


def replace(path, content):
    """Put a new file there. A write to the old one would change the running program."""
    path.unlink()
    path.write_bytes(content)


class Elf:
    """The content of a file, and the offsets of its parts."""

    def __init__(self, path):
        self.content = path.read_bytes()
        first, count = self.number(40, "Q"), self.number(60, "H")
        sections = range(first, first + count * SECTION_SIZE, SECTION_SIZE)
        [self.symbols_header] = [at for at in sections if self.number(at + 4, "I") == SHT_SYMTAB]
        self.names_header = sections[self.number(self.symbols_header + 40, "I")]

    def number(self, offset, kind):
        return struct.unpack_from(kind, self.content, offset)[0]

    def symbol(self, name):
        first, size = struct.unpack_from("QQ", self.content, self.symbols_header + 24)
        names = self.number(self.names_header + 24, "Q")
        return next(
            at
            for at in range(first, first + size, SYMBOL_SIZE)
            if self.content.startswith(f"{name}\0".encode(), names + self.number(at, "I"))
        )

    def changed(self, offset, kind, value):
        content = bytearray(self.content)
        struct.pack_into(kind, content, offset, value)
        return content


@pytest.mark.parametrize("form", ["pie", "fixed", "shared"])
def test_only_a_function_with_exactly_that_name_is_found(folder, form):
    with finder(folder / form) as find:
        assert [find("wanted"), find("other")] == ["wanted", "another"]
        assert {find(name) for name in ("want", "wanted2", "variable", "puts")} == {"none"}


@pytest.mark.parametrize(("form", "file"), [("pie", "pie"), ("shared", "libfind.so")])
@pytest.mark.parametrize(("option", "answer"), [("--strip-all", "none"), ("-g", "wanted")])
def test_only_a_full_strip_hides_the_functions(folder, form, file, option, answer):
    subprocess.run(["strip", option, folder / file], check=True)
    with finder(folder / form) as find:
        assert find() == answer


@pytest.mark.parametrize("form", ["pie", "fixed"])
def test_a_program_finds_its_functions_after_its_file_was_replaced_or_deleted(folder, form):
    with finder(folder / form) as find:
        replace(folder / form, (folder / "libfind.so").read_bytes())
        assert find() == "wanted"
        (folder / form).unlink()
        assert find() == "wanted"


@pytest.mark.parametrize(
    "create",
    [id, os.mkfifo, Path.mkdir, Path.touch, lambda path: path.symlink_to("pie")],
    ids=["nothing", "FIFO", "folder", "empty file", "another build"],
)
def test_a_library_finds_nothing_in_what_has_taken_its_place(folder, create):
    with finder(folder / "shared") as find:
        (folder / "libfind.so").unlink()
        create(folder / "libfind.so")
        assert find() == "none"


def test_a_file_that_differs_from_the_loaded_library_is_refused(folder):
    library = folder / "libfind.so"
    elf = Elf(library)
    known, wanted, other = map(elf.symbol, ("known", "wanted", "other"))
    # In this library, the address of code is also its offset in the file.
    last_byte = elf.number(wanted + 8, "Q") + elf.number(wanted + 16, "Q") - 1
    files = {
        "other code": elf.changed(last_byte, "B", elf.content[last_byte] ^ 1),
        "other segments": elf.changed(elf.number(32, "Q") + 48, "Q", 3),
        "the known function has moved": elf.changed(known + 8, "Q", elf.number(other + 8, "Q")),
        "two of one name": elf.changed(other, "I", elf.number(wanted, "I")),
        "no size": elf.changed(wanted + 16, "Q", 0),
        "not in the code": elf.changed(
            wanted + 8, "Q", elf.number(elf.symbol("variable") + 8, "Q")
        ),
    }
    with finder(folder / "shared") as find:
        for difference, content in files.items():
            replace(library, content)
            assert find() == "none", difference
        replace(library, elf.content)
        assert find() == "wanted"


def test_no_damaged_offset_or_size_gives_a_crash_a_leak_or_another_function(folder):
    library = folder / "libfind.so"
    elf = Elf(library)
    size, wanted = len(elf.content), elf.symbol("wanted")
    fields = [
        *((32, "Q"), (40, "Q"), (60, "H")),  # e_phoff, e_shoff, e_shnum
        *((elf.symbols_header + 24, "Q"), (elf.symbols_header + 32, "Q")),  # sh_offset, sh_size
        *((elf.names_header + 24, "Q"), (elf.names_header + 32, "Q")),
        (elf.symbols_header + 40, "I"),  # sh_link
        *((wanted, "I"), (wanted + 8, "Q"), (wanted + 16, "Q")),  # st_name, st_value, st_size
    ]
    values = 0, 1, 23, size - 1, size, size + 1, 2**31, 2**40, 2**63, -size, -8, -1
    with finder(folder / "shared") as find:
        descriptors = find.process.num_fds()
        for offset, kind in fields:
            for value in values:
                replace(library, elf.changed(offset, kind, value % 256 ** struct.calcsize(kind)))
                assert find() in {"none", "wanted"}, (offset, value)
        for end in (1, 63, 64, size // 2, elf.symbols_header, size - 1):
            replace(library, elf.content[:end])
            assert find() == "none", end
        assert find.process.num_fds() == descriptors


def test_a_lack_of_descriptors_is_reported_as_temporary(folder):
    with finder(folder / "pie") as find:
        limits = find.process.rlimit(psutil.RLIMIT_NOFILE)
        find.process.rlimit(psutil.RLIMIT_NOFILE, (3, limits[1]))
        assert find() == "later"
        find.process.rlimit(psutil.RLIMIT_NOFILE, limits)
        assert find() == "wanted"
