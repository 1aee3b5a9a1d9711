"""What the package knows of a link that has ended so long ago that ``links()`` omits it."""

import types

import pytest

from papilio._backend.group import roles
from papilio._backend.group.view import View
from papilio._internet.directory import Directory
from papilio._membership.links import mail
from papilio._membership.links.contacts import Contacts

LINK = {"record": "anna", "state": "up", "why": "", "serial": 7, "key": b"key", "name": "Anna"}


@pytest.fixture
def listed():
    return [LINK]


@pytest.fixture
def group(listed, monkeypatch):
    """Its network has only a tombstone for each record that is not listed."""
    network = types.SimpleNamespace(links=listed.copy, meet=lambda record: False)
    post = types.SimpleNamespace(closed=False, serve=lambda *_: None)
    post.links = lambda: {link["record"]: link for link in listed}
    monkeypatch.setattr(mail, "of", lambda _: post)
    parts, view = {}, View.first("place", ["own", "anna"])
    group = types.SimpleNamespace(rank=0, size=2, record="own", is_alone=False, credentials=True)
    group.view, group.network = lambda: view, lambda: network
    group.find, group.keep = parts.get, parts.setdefault
    return group


def test_a_member_stays_ended_instead_of_connecting_for_ever(group, listed):
    contacts = Contacts(group)
    assert contacts.links()[1]["state"] == "up"
    listed.clear()
    assert contacts.links()[1]["state"] == "ended"


def test_a_member_cannot_shed_its_identity_by_ending_many_links(group, listed):
    assert roles.identity(group, 1).id == "invitation 7"
    listed.clear()
    assert roles.identity(group, 1)[:3] == ("invitation 7", b"key", "Anna")


def test_the_directory_drops_a_peer_whose_end_it_has_missed(group, listed):
    directory = Directory.__new__(Directory)
    directory.network, directory._peers, directory._ended = group.network(), {}, {"anna"}
    directory._admitted = {"anna"}
    directory._refresh()
    assert list(directory._peers) == list(directory._ended) == ["anna"]
    listed.clear()
    directory._refresh()
    assert not directory._peers and not directory._ended and not directory._admitted
