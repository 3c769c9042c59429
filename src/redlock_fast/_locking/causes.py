"""Plain words for the failures in reports, with which the message of a `NoQuorum` begins."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from redlock_fast.errors import Report

# The outcomes that are no failure of the server.
NO_FAILURES: Final = {"granted", "taken", "ours", "foreign", "missing", "unasked", "unanswered"}
_BY_OUTCOME: Final = {
    "timeout": "the server did not reply in time",
    "suspect": "the server did not reply in time",
    "connecting": "the connection was not ready in time",
    "refused": "the connection could not be opened",
    "unresolved": "the server could not be found",
    "closed": "the connection was closed",
    "busy": "the connection is busy",
    "CONFIG": "the server does not fit the client's settings",
    "NOPERM": "permission was denied",
    "NOAUTH": "the server requires a password",
    "WRONGPASS": "the login was rejected",
    "DENIED": "the server is in protected mode",
    "READONLY": "the server is a read-only replica",
    "LOADING": "the server is still loading its data",
    "UNMARKED": "the server has lost its keys",
    "QUARANTINED": "the server is in quarantine",
    "UNCOUNTED": "the server has lost its counter for fencing tokens",
    "BUSY": "the server is busy with a script",
    "OOM": "the server is out of memory",
    "MISCONF": "the server cannot save to its disk",
    "NOREPLICAS": "the server has too few replicas",
    "MAXCLIENTS": "the server has too many connections",
    "MASTERDOWN": "the primary cannot be reached",
    "CLUSTERDOWN": "the Cluster is down",
    "TRYAGAIN": "the Cluster is moving the slot",
    "PROTO": "the reply was not understood",
}
# The words for a phrase in a cause. The first match counts.
_MISFITS: Final = {
    **{code: _BY_OUTCOME[code] for code in ("WRONGPASS", "NOAUTH", "DENIED")},
    "without any password": "the login was rejected because the server has no password",
    "AUTH": "the login was rejected",
    "credential provider": "the credentials could not be obtained",
    "certificate was refused": "the certificate was not accepted",
    "certificate required": "the server requires a client certificate",
    "unknown ca": "the client certificate was not accepted",
    "alert certificate": "the client certificate was not accepted",
    "bad certificate": "the client certificate was not accepted",
    "ended TLS": "the TLS connection failed",
    "DB index": "the database does not exist",
    "SELECT": "the database cannot be selected",
    "NOPERM": _BY_OUTCOME["NOPERM"],
    "+sentinel://": "the URL has the wrong scheme",
    "+cluster://": "the URL has the wrong scheme",
    "cluster support disabled": "the server is not in a Cluster",
    "SENTINEL was refused (ERR unknown command)": "the server is not a Sentinel",
    "No such master": "the Sentinels do not know the service",
    "same server": "the server is listed twice",
}
# The outcomes that have several causes.
_BY_PHRASE: Final = {
    "refused": {"refused": "the connection was refused"},
    # The cause lists the failure of each Sentinel, or each seed of a Cluster.
    "unresolved": _MISFITS | {"no reply in time": _BY_OUTCOME["timeout"]},
    "PROTO": {"TLS failed": "the TLS connection failed"},
    "CONFIG": _MISFITS,
}


def in_words(outcome: str, cause: str) -> str:
    """Describe one server's failure, given the outcome and the cause of its report."""
    if cause.endswith(": Connection refused"):  # by all Sentinels, or all seeds of a Cluster
        outcome = "refused"
    for phrase, words in _BY_PHRASE.get(outcome, {}).items():
        if phrase in cause:
            return words
    return _BY_OUTCOME.get(outcome, "the server replied with an error")


def summary(reports: Sequence[Report]) -> str:
    """Say why these reports make no quorum, the commonest failure first."""
    failures = Counter(
        in_words(each.outcome, each.cause) for each in reports if each.outcome not in NO_FAILURES
    )
    if len(reports) == 1:
        return next(iter(failures), "the server did not reply")
    counted = [f"{words} ({n} of {len(reports)} servers)" for words, n in failures.most_common()]
    return f"{' and '.join(counted) or 'too few servers replied'}, so there is no quorum"
