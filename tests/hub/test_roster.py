"""Rosters and identities, and the errors for broken ones."""

import shutil
import textwrap

import pytest
from hubs import write_certificate

from lightning_fed.hub.identity import create_identity, read_identity, verify
from lightning_fed.hub.membership import read_membership, site_name
from lightning_fed.hub.roster import read_roster

ROSTER = """\
hub: {address: "127.0.0.1:8443", certificate: hub.crt}
sites:
  - {name: north, certificate: north.crt}
  - name: south
    ranks: 2
    certificate: south.crt
"""


@pytest.fixture
def path(tmp_path):
    for name in ("hub", "north", "south"):
        create_identity(tmp_path / name, days=1)
    (tmp_path / "roster.yaml").write_text(ROSTER)
    return tmp_path / "roster.yaml"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_digest_depends_on_the_members_and_not_on_the_spelling(path, encoding):
    roster = read_roster(path)
    assert (roster.address, roster.summary) == ("127.0.0.1:8443", "north, south (2 ranks)")
    inline = "|\n" + textwrap.indent(path.with_name("south.crt").read_text(), " " * 6)
    path.write_text(ROSTER.replace("south.crt", inline).replace("127.0.0.1", "[::1]"), encoding, newline="\r\n")
    assert (read_roster(path).digest, read_roster(path).host) == (roster.digest, "::1")
    path.write_text(ROSTER.replace("ranks: 2", "ranks: 3"))
    assert read_roster(path).digest != roster.digest


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("south", "north", "north is a duplicate name"),
        ("south", "hub", "hub is a duplicate name"),
        ("name: south", "name: St. Mary", "not a valid name"),
        ("south.crt", "north.crt", "certificate of south was made for north"),
        ("south.crt", "south.key", "contains a private key"),
        ("south.crt", "gone.crt", "cannot be read from .*gone.crt"),
        ("ranks: 2", "ranks: 0", "ranks of south must be an integer"),
        ("ranks: 2", "rank: 2", "unknown key 'rank'"),
        ("ranks: 2", "name: west", "key 'name' twice"),
        (", certificate: hub.crt", "", "the hub lacks the key 'certificate'"),
        (":8443", "", "host:port"),
        (":8443", ":70000", "host:port"),
        ("sites:", "sites: [", "not valid YAML"),
        (ROSTER, "", "must be a mapping"),
    ],
)
def test_a_mistake_in_the_roster_is_named(path, old, new, message):
    path.write_text(ROSTER.replace(old, new))
    with pytest.raises(ValueError, match=f"roster.yaml.*{message}"):
        read_roster(path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: "",
        lambda text: text[:200],
        lambda text: text * 2,
        lambda t: t[:-70] + t[-70:-40].swapcase() + t[-40:],
    ],
)
def test_a_broken_certificate_is_named(path, damage):
    file = path.with_name("south.crt")
    file.write_text(damage(file.read_text()))
    with pytest.raises(ValueError, match="certificate of south is damaged"):
        read_roster(path)


@pytest.mark.parametrize(
    ("names", "may_sign", "message"), [(["south"], True, "may sign other"), (["south", "north"], False, "one name")]
)
def test_a_certificate_that_could_pass_for_another_site_cannot_be_listed(path, names, may_sign, message):
    write_certificate(path.with_name("south"), names, may_sign=may_sign)
    with pytest.raises(ValueError, match=message):
        read_roster(path)


def test_an_identity_must_be_listed_valid_and_complete(path):
    other = path.parent / "other"
    with pytest.raises(ValueError, match="east is not a site"):
        read_membership(path, create_identity(other / "east", 1).path)
    with pytest.raises(ValueError, match="another certificate for north"):
        read_membership(path, create_identity(other / "north", -0.5).path)
    shutil.copy(other / "north.crt", path.parent)
    with pytest.raises(ValueError, match="certificate of north expired"):
        read_membership(path, other / "north")
    with pytest.raises(ValueError, match="does not belong to"):
        read_membership(path, path.with_name("north"))


def test_a_signature_binds_the_signer_and_the_data(path):
    north, south = read_roster(path).sites
    signature = read_identity(path.with_name("north.key")).sign(b"data")
    assert verify(north.certificate, signature, b"data")
    assert not verify(south.certificate, signature, b"data")
    assert not verify(north.certificate, signature, b"other")


def test_sites_are_named_by_the_roster(path, monkeypatch):
    assert site_name(1) == "site 1"
    for name, value in read_membership(path, path.with_name("north")).environment().items():
        monkeypatch.setenv(name, value)
    assert site_name(1) == "south"
