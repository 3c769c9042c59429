"""Random call sequences, with outside changes to the key, on each original and on its drop-in.

Results, exception types, keys and ttls must be equal after every step, on both paths. glasslion's
redlock and aioredlock cannot be installed beside the others, so their two paths are compared.
"""

import random

import pytest
from support.dropins import PREFIX, SEVERAL, SINGLE, Pottery, Prefixing, scene_of

from redlock_fast.compat import path_of

STEPS = 60
OUTSIDE = {
    "delete": ("DEL",),
    "take over": ("SET", "rival", "EX", 5000),
    "prolong": ("EXPIRE", 9000),
    "shorten": ("EXPIRE", 100),
}


def play(scene, master, seed, *, prefixed, original):
    """What happened at each step."""
    master.flush()
    kind, draw = scene.kind, random.Random(seed)
    client = scene.client(master, *[Prefixing] * prefixed, decode_responses=bool(seed % 2))
    subjects = [scene.subject(client, seconds=n, original=original) for n in (1000, 2000)]
    assert original or path_of(subjects[0].lock).fast != prefixed
    prefix = PREFIX * prefixed
    key = prefix + kind.key.encode()
    verbs = [*["acquire"] * 4, *["release"] * 2, *kind.verbs, *OUTSIDE, "delete"]
    owners, owner, history = {None: None, b"rival": "rival"}, None, []
    for _ in range(STEPS):
        verb, who, result = draw.choice(verbs), draw.randrange(2), None
        if verb in OUTSIDE:
            master.command(OUTSIDE[verb][0], key, *OUTSIDE[verb][1:])
        elif verb == "acquire" and owner == who and issubclass(kind, Pottery):
            continue  # a documented difference: pottery forgets the lock that it holds
        else:
            try:
                result = getattr(subjects[who], verb)()
            except Exception as error:  # noqa: BLE001 - it is compared
                result = type(error).__name__
        owner = owners.setdefault(master.command("GET", key), who)
        others = set(master.keys()) - {key, prefix + b"lock-signal:res"}
        history.append((verb, who, result, owner, round(master.command("TTL", key), -2), others))
    for subject in subjects:
        subject.close()
    scene.close(client)
    return history


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(2), marks=pytest.mark.extra, id="few"),
        pytest.param(range(2, 30), marks=pytest.mark.slow, id="many"),
    ],
)
@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_a_drop_in_does_what_its_original_does(make_local_masters, kind, seeds):
    (master,) = make_local_masters(1)
    for seed in seeds:
        with scene_of(kind) as scene:
            expected = play(scene, master, seed, prefixed=True, original=bool(kind.original))
            assert {0, 1} & {step[3] for step in expected}, "no lock was ever held"
            for prefixed in (False, True) if kind.original else (False,):
                found = play(scene, master, seed, prefixed=prefixed, original=False)
                assert found == expected, f"seed {seed}, prefixed: {prefixed}"
