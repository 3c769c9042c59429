"""Drop-ins tell a program whose installed original has other units or defaults."""

import pytest
from support.helpers import run_script

pytestmark = pytest.mark.extra

POTTERY_ERRORS = """PotteryError PrimitiveError QuorumIsImpossible QuorumNotAchieved
    TooManyExtensions ExtendUnlockedLock ReleaseUnlockedLock"""


@pytest.fixture
def run_with(tmp_path):
    """Run code with a stand-in for an original's release. Return its output and its log's lines."""

    def run(package, version, code, has_metadata=True):
        folder = tmp_path / package
        folder.mkdir()
        (folder / "__init__.py").touch()
        if package == "pottery":  # releases before 3.0.1 have `__version__`, but no `AIORedlock`
            errors = [f"class {name}(Exception): pass\n" for name in POTTERY_ERRORS.split()]
            (folder / "exceptions.py").write_text("".join(errors))
            names = [f"class {name}: pass\n" for name in ("Redlock", "ContextTimer", "synchronize")]
            head = f"__version__ = {version!r}\nfrom .exceptions import *\n"
            (folder / "__init__.py").write_text(head + "".join(names))
        else:  # aioredlock before 0.7.2
            errors = "class AioredlockError(Exception): ...\nclass LockError(AioredlockError): ..."
            (folder / "errors.py").write_text(errors)
        if has_metadata:
            info = tmp_path / f"{package}-{version}.dist-info"
            info.mkdir()
            (info / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
        done = run_script(f"import sys; sys.path.insert(0, {str(tmp_path)!r})\n{code}", limit_s=45)
        assert done.returncode == 0, done.stderr
        return done.stdout, done.stderr.splitlines()

    return run


@pytest.mark.parametrize("has_metadata", [True, False])
def test_with_pottery_2_one_warning_names_the_unit(run_with, has_metadata):
    code = """
from redlock_fast.compat.pottery import Redlock
print({Redlock(key="a", auto_release_time=30_000).auto_release_time for _ in range(3)})
"""
    output, [warning] = run_with("pottery", "2.3.7", code, has_metadata)
    assert output == "{30000}\n"
    assert warning.startswith("pottery 2.3.7 is installed. It counts auto_release_time")
    assert "in milliseconds, but the drop-in counts seconds" in warning


@pytest.mark.parametrize("has_metadata", [True, False])
def test_with_pottery_2_install_says_why_it_changes_nothing(run_with, has_metadata):
    code = """
from redlock_fast import compat
try:
    compat.install("pottery")
except RuntimeError as error:
    print(error)
import pottery
assert pottery.Redlock.__module__ == "pottery"
"""
    output, log = run_with("pottery", "2.3.7", code, has_metadata)
    assert output.startswith("cannot replace pottery: pottery 2.3.7 is installed")
    assert ("milliseconds" in output, log) == (True, [])


def test_install_replaces_the_locks_of_pottery_3_0_0_which_has_no_asyncio_lock(run_with):
    code = """
from redlock_fast import compat
compat.install("pottery")
import pottery
print(pottery.Redlock.__module__)
"""
    assert run_with("pottery", "3.0.0", code) == ("redlock_fast.compat.pottery\n", [])


@pytest.mark.parametrize(("version", "warnings"), [("0.3.0", 1), ("0.4.0", 0), ("0.10.0", 0)])
def test_with_aioredlock_before_0_4_install_works_and_warns_of_renewal(run_with, version, warnings):
    code = """
from redlock_fast import compat
compat.install("aioredlock")
import aioredlock
print(aioredlock.Aioredlock.__module__)
"""
    output, log = run_with("aioredlock", version, code)
    assert output == "redlock_fast.compat.aioredlock\n"
    assert ["the drop-in renews them" in line for line in log] == [True] * warnings


def test_the_lock_error_of_aioredlock_before_0_7_2_catches_the_drop_ins_errors(run_with):
    code = """
from aioredlock.errors import AioredlockError, LockError
from redlock_fast.compat import aioredlock as ours
assert (ours.AioredlockError, ours.LockError) == (AioredlockError, LockError)
assert issubclass(ours.LockAcquiringError, LockError)
assert issubclass(ours.LockRuntimeError, LockError)
"""
    assert run_with("aioredlock", "0.7.1", code) == ("", [])
