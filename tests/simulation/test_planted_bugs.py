"""Check that each planted bug still applies to the source, without the slow `make mutants`."""

import pytest

from simulation.mutants import MUTANTS, ROOT, SOURCES
from simulation.run import SCENARIOS


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.what)
def test_each_mutant_matches_the_source_once_and_names_an_existing_test_or_scenario(mutant):
    assert (SOURCES / mutant.file).read_text().count(mutant.old) == 1
    if mutant.finder not in SCENARIOS:
        file, test = mutant.finder.split("::")
        assert f"def {test}(" in (ROOT / "tests" / file).read_text()
