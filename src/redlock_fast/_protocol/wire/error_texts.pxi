"""Classifies a server's errors, and describes them without quoting its text (rule 13)."""

# Error codes that are recognized as the first word of an error reply. The default kind is "ERR".
_KINDS = frozenset((
    "NOSCRIPT", "NOAUTH", "WRONGPASS", "NOPERM", "READONLY", "LOADING", "BUSY", "OOM", "MISCONF",
    "MOVED", "ASK", "CROSSSLOT", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN", "NOREPLICAS", "DENIED",
    "WRONGTYPE", "EXECABORT", "UNKILLABLE", "NOMASTERLINK", "BUSYKEY",
    # error codes of our own scripts
    "QUARANTINED", "UNMARKED", "MAXTTL", "UNCOUNTED",
))
# The errors of Envoy and twemproxy while they cannot reach the server.
_PROXY_ERRORS = (
    "no upstream host", "upstream failure",
    "ERR Connection refused", "ERR Connection reset by peer", "ERR Connection timed out",
)
# The phrases of hosted services for a plan that is used up.
_LIMITS = ("limit exceeded", "quota exceeded", "rate limit")
# The phrases of "ERR" replies that have a reason of their own.
_REASONS = {
    "DB index is out of range": "no database",
    "invalid DB index": "no database",
    "SELECT is not allowed in cluster mode": "no database",
    "without any password configured": "needless password",
    "problem with LDAP service": "LDAP",
    "max concurrent connections exceeded": "full",
    "service is not available": "unavailable",
    "cluster support disabled": "no Cluster",
    "No such master with that name": "no service",
}

# By error kind: the known phrases of error replies, which are safe to show in messages.
_PHRASES = {
    "BUSY": ("is busy running a script", "is busy running a module command"),
    "CLUSTERDOWN": ("Hash slot not served", "The cluster is down"),
    "DENIED": ("protected mode",),
    "ERR": (
        "unknown command", "unknown subcommand", "wrong number of arguments", "unexpected symbol",
        "Unknown Redis command called from script", "Unknown command called from script",
        *_REASONS, *_LIMITS,
    ),
    "LOADING": ("is loading the dataset in memory",),
    "MASTERDOWN": ("Link with MASTER is down", *_PROXY_ERRORS),
    "MAXCLIENTS": ("max number of clients",),
    "MAXTTL": ("other clients have another max_ttl",),
    "MISCONF": ("unable to persist to disk", "Errors writing to the AOF file"),
    "NOAUTH": ("Authentication required",),
    "NOPERM": (
        "No permissions to access a key", "no permissions to access one of the keys",
        "No permissions to access database",
        *[f"no permissions to run the '{command}' command" for command in (
            "auth", "select", "set", "get", "del", "pexpire", "eval", "evalsha", "asking",
            "script|load", "cluster|slots", "sentinel|master", "sentinel|get-master-addr-by-name",
            "sentinel|myid",
        )],
    ),
    "NOREPLICAS": ("Not enough good replicas",),
    "NOSCRIPT": ("No matching script",),
    "OOM": ("command not allowed when used memory > 'maxmemory'",),
    "READONLY": ("You can't write against a read only replica",),
    "TRYAGAIN": ("during rehashing of slot", "Slot is being trimmed"),
    "UNCOUNTED": ("the count was lost",),
    "UNMARKED": ("all keys were lost",),
    "WRONGPASS": (
        "invalid username-password pair or user is disabled", "invalid password",
        "no password is set",
    ),
    "WRONGTYPE": ("Operation against a key holding the wrong kind of value",),
}


cdef int64_t _ms_left(str text) except -2:
    """Parse the milliseconds from an error such as "QUARANTINED 7 ms"; -1 if there are none."""
    cdef str left = text.partition(" ")[2].partition(" ")[0]
    return int(left) if left.isdecimal() and len(left) < 10 else -1


cpdef str error_text(str kind, str text):
    """Return a safe message for a server's error: its kind, and a known phrase if it has one.

    The server's own text is never included, because a peer may echo a password or a token, whole or
    in pieces. A filter could miss such pieces; a list of allowed phrases cannot.
    """
    withheld = f"{kind} in words that are not shown: they may repeat what was sent"
    return _known_text(kind, text) or withheld


cdef str _known_text(str kind, str text):
    cdef int64_t left = _ms_left(text) if kind == "QUARANTINED" else -1
    if left >= 0:       # the error comes from our own quarantine script
        when = f"has a vote again in {left // 1000 + 1} s"
        return f"the server may have lost keys, and {when}; for new servers, see enroll"
    for phrase in _PHRASES.get(kind, ()):
        if phrase in text:
            return f"{kind} {phrase}"
    if kind == "NOPERM" and " script" in text:
        return "NOPERM an ACL refuses a command or key inside a script: run redlock-fast doctor"
    if kind == "ERR" and "not allowed from script" in text:
        return "ERR a command is not allowed from scripts, such as TIME, which the wait queue needs"
    return None


cpdef str error_kind(str text):
    """The kind of a server's error: its first word when that is a known one.

    Some servers wrap a script's error (`ERR Error running script ... @user_script: 1: READONLY`)
    and old ones refuse a password with a plain `ERR invalid password`; both are matched by text.
    """
    cdef str first = text.partition(" ")[0]
    if first in _KINDS:
        return first
    if "max number of clients" in text:
        return "MAXCLIENTS"
    if "The user executing the script" in text or "ACL failure in script" in text:
        return "NOPERM"
    if text in _PROXY_ERRORS:
        return "MASTERDOWN"
    if "running script" in text:
        for word in text.split():
            if word.lstrip("-") in _KINDS:
                return word.lstrip("-")
    if "invalid password" in text or "no password is set" in text:
        return "WRONGPASS"
    return "ERR"


def error_reason(str kind, str text, str command):
    """Classify an error in a handshake or a lookup, given its `error_kind` and `error_text`."""
    cdef str phrase = text.partition(" ")[2]
    if kind != "ERR":
        return kind
    if command == "SENTINEL" and phrase == "unknown command":
        return "no Sentinel"
    # Proxies and other servers refuse these two commands in words of their own.
    if command in ("AUTH", "SELECT") and phrase not in _LIMITS:
        kind = command
    return _REASONS.get(phrase, kind)


cdef str describe_invalid(const char* p, size_t n):
    """Return the error message for a line that is no valid reply, without quoting the line."""
    cdef bytes head = p[:40] if n > 40 else p[:<Py_ssize_t> n]
    if head[:1] == b"\x15":
        return "the answer is a TLS record: the port speaks TLS"
    if head[:1] == b"$":
        return "a bulk string where a lock client expects none"
    if head.startswith((b"HTTP/", b"<")):
        return "the answer is HTTP: not a Redis port"
    if head and head[:1] in (b"*", b">", b"%", b"~", b"|", b"_", b"#", b",", b"(", b"="):
        return f"an unexpected type of reply, {chr(head[0])!r}"
    return "not a Redis reply: does another service listen there?"
