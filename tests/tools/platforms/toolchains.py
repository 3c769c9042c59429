"""Interpreters and dependencies of other platforms, fetched or built once into a cache folder."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("REDLOCK_PLATFORMS_CACHE") or ROOT / "build" / "platforms").resolve()
PIP_INSTALL = ("-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-compile")
PINS = ROOT / "requirements" / "pins.txt"
# The build commands for each Debian source package, in build order. libffi's static trampolines and
# OpenSSL's secure memory and AF_ALG engine are disabled, because musl-gcc lacks kernel headers.
MUSL_BUILDS = {
    ("zlib", "bookworm"): ['./configure --prefix="$PREFIX"', "make install"],
    ("libffi", "bookworm"): [
        (
            './configure --prefix="$PREFIX" --disable-exec-static-tramp'
            " --disable-static --disable-docs --disable-multi-os-directory"
        ),
        "make install",
    ],
    ("openssl", "bookworm"): [
        (
            './Configure linux-x86_64 --prefix="$PREFIX" --libdir=lib'
            " no-secure-memory no-afalgeng no-module no-legacy no-tests"
        ),
        "make build_generated",
        "make libssl.so libcrypto.so",  # `install_dev` would also compile the static libraries
        'cp -P lib*.so* "$PREFIX/lib" && cp -R include/openssl "$PREFIX/include"',
    ],
    # Take musl from a newer Debian release. The wheels of cryptography and greenlet use RELR
    # relocations, and crash with a musl older than 1.2.4.
    ("musl", "trixie"): [
        "./configure CC=gcc CFLAGS=-O1 CPPFLAGS= LDFLAGS=",
        "make lib/libc.so",
        'cp lib/libc.so "$PREFIX/lib/ld-musl-x86_64.so.1"',
    ],
    ("python3.14", "forky"): [
        # Disable multiarch detection, because musl-gcc reports glibc's triplet.
        "sed -i 's/MULTIARCH=$($CC --print-multiarch.*/MULTIARCH=/' configure",
        (
            './configure --with-openssl="$PREFIX" --with-pkg-config=no'
            " --without-ensurepip --disable-test-modules"
            " --without-mimalloc"  # it needs kernel headers
            " --build=x86_64-linux-musl"  # for the module suffix of musllinux wheels
            ' LDFLAGS="$LDFLAGS -Wl,--dynamic-linker=$PREFIX/lib/ld-musl-x86_64.so.1"'
            # Use 1 MiB stacks, like Docker's Alpine images: Python overflows musl's 128 KiB.
            ' OPT="-DNDEBUG -fwrapv -DTHREAD_STACK_SIZE=0x100000"'
        ),
        "make",
        "./python -c 'import ctypes, ssl, zlib'",  # make does not fail if these modules are missing
    ],
}


class Missing(Exception):
    """This machine lacks a program, or cannot download a source archive."""


class Failed(Exception):
    """A command failed. The message is its output."""


def run(*command, cwd=ROOT, check=True, **env):
    """Run a command to its end, and return its output."""
    done = subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, **env},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=3600,
        check=False,
    )
    if check and done.returncode:
        raise Failed(f"{done.stdout}\nstatus {done.returncode}: {' '.join(map(str, command))}")
    return done.stdout


def need(program, remedy):
    if not shutil.which(program):
        raise Missing(f"needs {program} ({remedy})")
    return program


def conda(name, *arguments, package="python-3"):
    """The prefix of an environment from conda-forge, which is created unless it has `package`."""
    prefix = CACHE / name
    if not any(prefix.glob(f"conda-meta/{package}*.json")):
        need("micromamba", "see mamba.readthedocs.io")
        create = "micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge"
        # Packages for macOS ask for its version, which Linux cannot supply.
        run(*create, *arguments, CONDA_OVERRIDE_OSX="11.0")
    return prefix


def foreign_python(platform):
    return conda(f"{platform}-3.14", "--platform", platform, "python=3.14")


def dependencies(tags, *more):
    """Install the pinned dependencies and `more` for another platform, and return their folder.

    Args:
        tags: the wheels' platform tags in order of preference, joined by dots.
    """
    key = hashlib.sha256(repr((more, PINS.read_text())).encode()).hexdigest()[:8]
    folder = CACHE / f"dependencies-3.14-{tags}-{key}"
    if not folder.exists():
        platforms = [f"--platform={tag}" for tag in tags.split(".")]
        target = ("--target", folder, *platforms, "--python-version", "3.14")
        wheels = ("--only-binary=:all:", "hiredis", "redis", *more)
        run(sys.executable, *PIP_INSTALL, "-c", PINS.as_uri(), *target, *wheels)
    return folder


def musl_python():
    """The build tree of CPython for musl. As on Alpine, its `ssl` loads a shared OpenSSL 3.

    A package is rebuilt when its commands, or those of an earlier package, have changed.
    """
    folder = CACHE / "musl"
    prefix = folder / "usr"
    env = {
        "CC": "musl-gcc",
        "CFLAGS": "-O0",
        "CPPFLAGS": f"-I{prefix}/include",
        "LDFLAGS": f"-L{prefix}/lib -Wl,-rpath,{prefix}/lib",
        "PREFIX": str(prefix),
    }
    recipe = repr(env)
    for (package, release), commands in MUSL_BUILDS.items():
        recipe += repr((release, commands))
        tree = folder / package
        stamp = tree / "built"
        if stamp.exists() and stamp.read_text() == recipe:
            continue
        shutil.rmtree(tree, ignore_errors=True)
        tree.mkdir(parents=True)
        run("tar", "xf", debian_source(package, release), "--strip-components=1", cwd=tree)
        for command in commands:
            run("sh", "-c", command, cwd=tree, MAKEFLAGS=f"-j{os.cpu_count()}", **env)
        stamp.write_text(recipe)
    return folder / "python3.14"


def ssl_source():
    """The path of `_ssl.c`, for a new `_ssl` in CPython 3.14.

    It is that of 3.13, the newest CPython in a stable Debian release, adapted to 3.14.
    """
    if sys.version_info[:2] != (3, 14):
        raise Missing("needs CPython 3.14")
    folder = CACHE / "ssl-source"
    source = folder / "Modules" / "_ssl.c"
    if not source.exists():
        folder.mkdir(parents=True, exist_ok=True)
        archive = debian_source("python3.13", "trixie")
        run("tar", "xf", archive, "--strip-components=1", "--wildcards", "*/Modules", cwd=folder)
        # In 3.14, `_PyArg_UnpackKeywords` has one more parameter, and `ssl` imports `HAS_PHA`.
        wrappers = folder.glob("Modules/**/clinic/*.h")
        run("sed", "-i", "/_PyArg_UnpackKeywords(/s/, argsbuf)/, 0&/", *wrappers)
        run("sed", "-i", '/addbool(m, "HAS_PSK"/a addbool(m, "HAS_PHA", 1);', source)
    return source


def ssl_module(version):
    """A folder with an `_ssl` for this interpreter that loads conda-forge's OpenSSL `version`."""
    if "_ssl" in sys.builtin_module_names:
        raise Missing("needs a CPython with `_ssl` as a shared module, such as conda-forge's")
    original, headers = ssl_source(), sysconfig.get_path("include")
    prefix = conda(f"openssl-{version}", f"openssl={version}", package="openssl")
    folder = prefix / "python"
    folder.mkdir(exist_ok=True)
    source = folder / "_ssl.c"
    # Make _ssl.c compile with OpenSSL 4, which hides the fields of ASN1_STRING, and has removed the
    # functions for single protocol versions, such as `TLSv1_method`.
    string = r"(name->d\.ip|uri)"
    code = re.sub(rf"{string}->length", r"ASN1_STRING_length(\1)", original.read_text())
    source.write_text(re.sub(rf"{string}->data", r"ASN1_STRING_get0_data(\1)", code))
    removed = ("SSL3", "TLS1_METHOD", "TLS1_1_METHOD", "TLS1_2_METHOD")
    run(
        *("cc", "-shared", "-fPIC", source, "-o", folder / "_ssl.so"),
        *(f"-DOPENSSL_NO_{name}=" for name in removed),
        *(f"-I{prefix}/include", f"-I{headers}", f"-I{headers}/internal", f"-I{original.parent}"),
        *(f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lssl", "-lcrypto"),
    )
    return folder


def python_like_uvs():
    """conda-forge's CPython, linked anew like uv's: `_ssl` is built in, and OpenSSL is hidden.

    It is in a virtual environment that has the packages of this one.
    """
    source = ssl_source()
    prefix = conda("python-static", "libpython-static=3.14", package="libpython-static-3.14")
    parts = prefix / "lib" / "python3.14" / "config-3.14-x86_64-linux-gnu"
    headers = prefix / "include" / "python3.14"
    openssl = conda("openssl-static", "libopenssl-static=3.5", package="libopenssl-static")
    folder = CACHE / "uv"
    shutil.rmtree(folder, ignore_errors=True)
    objects, python = folder / "objects", folder / "bin" / "python"
    objects.mkdir(parents=True)
    python.parent.mkdir()
    (folder / "pyvenv.cfg").write_text(f"home = {prefix}/bin\ninclude-system-site-packages = false")
    (folder / "lib").symlink_to(Path(sys.prefix, "lib"))
    # `--exclude-libs` hides the symbols of every archive, so Python's own is unpacked.
    run("ar", "x", prefix / "lib" / "libpython3.14.a", cwd=objects)
    table = (parts / "config.c").read_text()
    table = table.replace("/* -- ADDMODULE MARKER 1 -- */", "PyObject *PyInit__ssl(void);")
    table = table.replace("/* -- ADDMODULE MARKER 2 -- */", '{"_ssl", PyInit__ssl},')
    # conda-forge compiles for glibc 2.17, which has this empty function. Later ones lack it.
    (objects / "config.c").write_text(table + "void __warn_memset_zero_len(void) {}\n")
    run(
        *("cc", "-c", "-O2", "-DNDEBUG", "config.c", source),
        *(f"-I{openssl}/include", f"-I{headers}", f"-I{headers}/internal"),
        cwd=objects,
    )
    run(
        *("cc", "-fno-lto", "-no-pie", "-rdynamic", "-Wl,--exclude-libs,ALL", "-Wl,--strip-debug"),
        "-Wl,--no-relax",  # ld 2.40 would turn some `push` instructions of these objects into calls
        *(parts / "python.o", *sorted(objects.glob("*.o")), "-o", python),
        *(openssl / "lib" / "libssl.a", openssl / "lib" / "libcrypto.a", "-lm"),
    )
    shutil.rmtree(objects)
    return python


def debian_source(package, release):
    """Download a source archive with private apt lists, so that the system's stay as they are."""
    need("apt-get", "run this on Debian")
    folder = CACHE / "apt" / release
    (folder / "lists" / "partial").mkdir(parents=True, exist_ok=True)
    known = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    mirrors = [uri for uri in known if uri.rstrip("/").endswith("/debian")]
    if not mirrors:
        raise Missing("needs a Debian mirror in apt's configuration")
    (folder / "sources.list").write_text(f"deb-src {mirrors[0]} {release} main\n")
    apt = (
        "apt-get",
        f"-oDir::Etc::SourceList={folder}/sources.list",
        "-oDir::Etc::SourceParts=-",
        f"-oDir::State::Lists={folder}/lists",
        f"-oDir::Cache={folder}",
    )
    run(*apt, "update")
    try:
        run(*apt, "source", "--download-only", package, cwd=folder)
    except Failed as error:
        print(error, file=sys.stderr)
        raise Missing(f"needs a Debian mirror with the source of {package} in {release}") from None
    return next(folder.glob(f"{package}_*.orig.tar.*[z2]"))  # gz, xz or bz2, but no signature
