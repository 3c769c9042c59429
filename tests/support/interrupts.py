"""For tests whose signal handler raises at a random moment."""

import sys


def ignore_in_other_finalizers(monkeypatch, error):
    """Do not report `error`, which a handler raises, if a finalizer of other code swallows it.

    The collector can run any finalizer during a call, such as that of an earlier test's proxy.
    """
    report = sys.unraisablehook

    def hook(event):
        if event.exc_type is error:
            module = event.exc_traceback.tb_frame.f_globals["__name__"]
            # If the handler is the only frame, the finalizer is compiled, and may be ours.
            if not module.startswith(("redlock_fast", error.__module__)):
                return
        report(event)

    monkeypatch.setattr(sys, "unraisablehook", hook)
