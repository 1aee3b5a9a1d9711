import itertools
import json

import pytest

from papilio import _native
from papilio._membership.invitations import bindings
from papilio._membership.invitations.bindings import Binding
from papilio._membership.links import mail

pytestmark = pytest.mark.quick

SEED = bytes(32)
OWNER = _native.keys().public_key(SEED)
ANNA, BEN, CLEO = "a" * 64, "b" * 64, "c" * 64


def table_of(*some):
    return bindings.merged({}, some)


def believed(told, table=None, sender=9, is_miner=False):
    sent = bindings.parse(json.loads(bindings.encode(told)))
    return bindings.believed(table or {}, sent, OWNER, sender, is_miner)


def test_the_first_key_keeps_an_invitation_even_if_the_clock_goes_back():
    first = bindings.used({}, 1, BEN, 50.0)
    assert first.key == BEN and bindings.used(table_of(first), 1, ANNA, 40.0) == first
    assert bindings.used(table_of(first), 2, ANNA, 60.0).key == ANNA


@pytest.mark.parametrize("times, winner", [((3, 2, 4), BEN), ((2, 2, 2), ANNA)])
def test_members_agree_on_simultaneous_uses_in_any_order(times, winner):
    uses = [bindings.used({}, 1, key, at) for key, at in zip((ANNA, BEN, CLEO), times, strict=True)]
    assert {table_of(*order)[1].key for order in itertools.permutations(uses)} == {winner}


def test_a_release_frees_it_once_and_old_news_cannot_undo_that():
    old = bindings.used({}, 1, ANNA, 1.0)
    release = bindings.released(table_of(old), 1, SEED, 2.0)
    assert believed([release], table_of(old)) == [release] and not table_of(old, release)[1].key
    new = bindings.used(table_of(old, release), 1, BEN, 3.0)
    assert believed([new], table_of(old)) == [new], "a member may have missed the release"
    assert {table_of(*order)[1] for order in itertools.permutations([old, release, new])} == {new}
    assert bindings.released(table_of(new), 1, SEED, 0.0).replaces(new)
    assert bindings.released({}, 1, SEED, 5.0).replaces(new)


def test_the_key_that_the_owner_has_chosen_cannot_be_replaced():
    chosen = bindings.released({}, 1, SEED, 2.0, BEN)
    assert believed([chosen]) == [chosen] and bindings.used({1: chosen}, 1, ANNA, 3.0) == chosen
    for forged in (chosen._replace(key=ANNA), chosen._replace(key=ANNA, time=1)):
        with pytest.raises(ValueError, match="not signed"):
            believed([forged])


def test_only_the_owner_releases_or_chooses():
    release = bindings.released({}, 1, SEED, 2.0)
    for forged in (
        bindings.released({}, 1, b"x" * 32, 2.0),
        release._replace(serial=2),
        release._replace(generation=3),
        release._replace(key=ANNA),
        Binding(1, key=ANNA),
    ):
        with pytest.raises(ValueError, match="not signed"):
            believed([forged])


def test_neither_a_miner_nor_the_holder_of_the_invitation_is_believed():
    claim = bindings.used({}, 1, ANNA, 1.0)
    assert believed([claim]) == [claim] and not believed([claim], sender=1)
    with pytest.raises(ValueError, match="only a validator"):
        believed([claim], is_miner=True)


@pytest.mark.parametrize(
    "fields",
    [
        [0, 0, 1, ANNA, ""],
        [10**6, 0, 1, ANNA, ""],
        [1, -1, 1, ANNA, ""],
        [1, 0, 2**64, ANNA, ""],
        [1, 0, 1.5, ANNA, ""],
        [1, 0, 1, "", ""],
        [1, 0, 1, ANNA[1:], ""],
        [1, 1, 1, ANNA, ""],
        [1, 0, 1, ANNA],
        None,
    ],
)
def test_malformed_bindings_are_refused(fields):
    for value in ([fields], fields):
        with pytest.raises(ValueError, match="malformed"):
            bindings.parse(value)


def test_a_full_message_fits_into_one_mail():
    largest = Binding(99_999, 2**53 - 1, 2**53 - 1, ANNA, 2 * ANNA)
    assert len(bindings.encode([largest] * bindings.PER_MESSAGE)) <= mail.LARGEST
