"""Test the permissions that a client needs to keep its TLS connections to Sentinels."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from redlock_fast._cli.connections import LIMIT_S
from redlock_fast._config.masters import MasterOptions
from redlock_fast._io.lookups.survey import Survey


def denied_by_sentinels(group: MasterOptions) -> dict[MasterOptions, list[str]]:
    """Return each Sentinel with TLS that denies any of those commands, with their ACL names."""
    if group.service is None:
        return {}
    sentinels = [seed for seed in group.seeds if seed.tls is not None]
    with ThreadPoolExecutor() as pool:
        denied = zip(sentinels, pool.map(partial(_denied, group), sentinels), strict=True)
        return {sentinel: names for sentinel, names in denied if names}


def _denied(group: MasterOptions, sentinel: MasterOptions) -> list[str]:
    commands: dict[str, tuple[str, ...]] = {"info": ("INFO", "clients")}
    if len(group.seeds) == 1:
        commands["sentinel|sentinels"] = "SENTINEL", "SENTINELS", str(group.service)
    denied = []
    for name, command in commands.items():  # one at a time, because a survey ends at a refusal
        survey = Survey(LIMIT_S)
        list(survey.run([sentinel], [command], 1))
        if any(failure.reason == "NOPERM" for failure in survey.failures):
            denied.append(name)
    return denied
