"""When a rank with an invitation founds its job."""

import pytest

from papilio._internet import founding

pytestmark = pytest.mark.quick


def test_a_founder_listens_again_after_it_has_seen_a_validator():
    rules = founding.Founding(now=0, rank=0, listen=14)
    quiet = founding.Observation(False, True, False, False, 1)
    looks = [(1, quiet), (5, quiet._replace(validators=True)), (18, quiet), (20, quiet)]
    actions = [rules.look(now, seen, wanted=1).name for now, seen in looks]
    assert actions == ["LISTEN", "JOIN", "LISTEN", "FOUND"]
    assert rules.look(21, quiet._replace(settled=False, refused=True), 1).name == "LISTEN"


def test_a_founder_that_is_cut_off_from_its_validators_begins_no_second_run():
    rules = founding.Founding(now=0, rank=0, listen=14)
    seen = founding.Observation(False, True, False, False, 1, is_cut_off=True)
    assert rules.look(1000, seen, wanted=1).name == "AWAIT_VALIDATOR"
    assert rules.look(1001, seen._replace(is_cut_off=False), wanted=1).name == "FOUND"
