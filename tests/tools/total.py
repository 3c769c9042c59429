"""Print the total of several pytest runs, given their JUnit files: the last line of `make test`."""

import sys
from pathlib import Path


def main(paths):
    text = "".join(Path(path).read_text(encoding="utf-8") for path in paths)
    failed, skipped = text.count("<failure ") + text.count("<error "), text.count("<skipped ")
    passed = text.count("<testcase ") - failed - skipped
    print(f"total: {passed} passed, {failed} failed, {skipped} skipped")


if __name__ == "__main__":
    main(sys.argv[1:])
