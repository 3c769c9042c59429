"""Chooses the primary of a Sentinel set, and the slot table of a Cluster.

All I/O goes through a `Survey`, which blocks; the simulator passes a substitute.
"""

from __future__ import annotations

from redlock_fast._io.discovery.cluster import refresh_slots
from redlock_fast._io.discovery.sentinel import confirm_primary, find_primary
from redlock_fast._io.endpoints import server_at, tls_names
from redlock_fast._io.names import look_up
from redlock_fast._io.survey import Survey
from redlock_fast._protocol.dial import LookupRequest, LookupResult


def discover(answer: LookupResult, question: LookupRequest, survey: Survey) -> None:
    """Fill `answer` with a Sentinel set's primary, a Cluster's slot table or a node's addresses.

    Raises:
        LookupFailed: the servers or DNS gave no usable result.
    """
    options, endpoint = question.options, question.endpoint
    if options.service is not None:
        primary = confirm_primary(question, survey)
        primary = primary or find_primary(
            options, survey, majority=question.majority, known=question.primary
        )
        answer.epoch, endpoint, answer.minority = primary
    if endpoint is not None:
        server = server_at(options, endpoint)
        answer.endpoint = endpoint
        answer.places = look_up(server)
        answer.tls_names = tls_names(options, server, question.hostname)
    else:
        table = refresh_slots(question, survey)
        answer.slots, answer.members, answer.hostnames, answer.minority = table
