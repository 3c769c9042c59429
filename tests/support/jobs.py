"""What the tests of the guides on scheduled jobs, task queues and transfers share."""

import re

from support.helpers import eventually
from support.recipes import PATIENCE_S


def edit(recipe, name, old, new):
    """Replace text in a file that `recipe.write` has written. The page must still have it."""
    path = recipe.folder / name
    code = path.read_text()
    assert old in code, old
    path.write_text(code.replace(old, new))


def write_tasks(recipe, name, work="desk.work()"):
    """Write a Celery program with the desk as its broker, so that a fault hits only the locks."""
    recipe.write(name, work)
    edit(recipe, name, recipe.locks.url, recipe.desk.url)


def send_task(recipe, module, call):
    assert recipe.run("python", "-c", f"import {module}; {module}.{call}").wait() == 0


def successes_of(worker):
    return re.findall(r"succeeded in \S+ '?(\w+)", worker.said())


def wait_for_log(program, pattern):
    eventually(lambda: re.search(pattern, program.said()), PATIENCE_S)
