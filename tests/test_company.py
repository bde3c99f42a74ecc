"""Which settings go together: every condition can be broken, and a refusal names both settings and the way out."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
from bad_input import hostile_clients, parts, strategies
from bad_input.bad_values import refusal
from documentation import ROOT, example, execute

from lightning_fed import FALDStrategy, FedAvgStrategy, FedLAMAStrategy, FedLExStrategy, UserLevelPrivacy
from lightning_fed.compression import RandK
from lightning_fed.constraints import (
    PROMISES,
    SETTINGS,
    HasMember,
    OptionConstraints,
    check_constraints,
    members_of,
    with_cohorts_of_phases,
    without_own_row,
)
from lightning_fed.modest.rules import SIMULATION
from lightning_fed.strategies.asynchronous.asynchronous import COHORTS_BY_ARRIVAL
from lightning_fed.strategies.asynchronous.overlapped import SUMS_UNDERWAY
from lightning_fed.strategies.compressed import error_feedback
from lightning_fed.strategies.gossip import beer, compressed, gossip, tracking
from lightning_fed.strategies.server.server import OWN_COHORTS

PAGE = ROOT / "docs/reference/compatibility.md"
# Whatever users may pass is in the catalogue of bad input, so a new part is tried here too.
PARTS = [
    kind(**case.valid())
    for room in (hostile_clients, parts, strategies)
    for kind, case in room.CATALOGUE.items()
    if issubclass(kind, HasMember)
]
MEMBERS = [
    *SETTINGS,
    *gossip.SETTINGS,
    *tracking.PROXIMAL,
    beer.NO_PROXIMAL,
    *(compressed.keeps_copies(name) for name in ("ChocoStrategy", "CDProxSGTStrategy", "BEERStrategy")),
    *(tracking.tracks(name) for name in ("DSGTStrategy", "DProxSGTStrategy", "CDProxSGTStrategy", "BEERStrategy")),
    *SIMULATION,
    *error_feedback.SETTINGS,
    error_feedback.compresses("FedEControlStrategy"),
    without_own_row("FedAvgStrategy"),
    OptionConstraints("participation of your own", breaks=OWN_COHORTS),
    with_cohorts_of_phases("YourStrategy"),
    OptionConstraints("AsynchronousStrategy", breaks=COHORTS_BY_ARRIVAL),
    OptionConstraints("OverlappedStrategy", breaks=SUMS_UNDERWAY),
    without_own_row("MoDeSTStrategy"),
    FALDStrategy().option_constraints()[0],
    FedLAMAStrategy().option_constraints()[0],
    FedLExStrategy().option_constraints()[0],
    *(part.member() for part in (*PARTS, RandK(0.1, unbiased=True))),
]


def test_every_promise_is_needed_and_can_be_broken() -> None:
    assert {promise for member in MEMBERS for promise in member.needs} == set(PROMISES)
    assert {promise for member in MEMBERS for promise in member.breaks} == set(PROMISES)


def test_every_pair_that_does_not_go_together_is_refused_by_name_with_the_way_out() -> None:
    with_values = [member if "=" in member.says else replace(member, says=f"{member.says}=1.5") for member in MEMBERS]
    refused = 0
    for one, other in combinations(with_values, 2):
        ways_out = {
            broken.breaks[promise].format(it=needing.says.partition("=")[0])
            for needing, broken in ((one, other), (other, one))
            for promise in needing.needs.keys() & broken.breaks.keys()
        }
        if one.role and one.role == other.role:
            ways_out.add("remove max_update_norm")
        if not ways_out:
            check_constraints([one, other])
            continue
        message = refusal(lambda pair=(one, other): check_constraints(pair))
        assert one.says in message and other.says in message
        assert any(f": {way_out}" in message for way_out in ways_out), message
        refused += 1
    assert refused > 100


def test_settings_are_found_by_their_value_or_by_their_name() -> None:
    found = members_of(
        on_peer_loss="drop",
        max_update_norm=2.0,
        server_optimizer=None,
        participation=FedAvgStrategy,  # by name, as whatever has no `repr` to show
        unheard_of=3,
    )
    assert [member.says for member in found] == [
        "on_peer_loss='drop'",
        "max_update_norm=2.0",
        "participation=FedAvgStrategy",
    ]


def test_words_that_do_not_exist_are_refused() -> None:
    with pytest.raises(ValueError, match=r"mine=1 uses the unknown constraints or roles \['unifrom_weights'\]"):
        OptionConstraints("mine=1", needs={"unifrom_weights": "a slip"})
    with pytest.raises(ValueError, match=r"\['clip'\]"):
        OptionConstraints("mine=1", role="clip")


def test_an_algorithm_brings_its_own_conditions() -> None:
    strategy = execute(PAGE, example(PAGE, "company"))["VariateStrategy"]
    settings: dict[str, Any] = {"num_clients": 4, "weighting": "uniform"}
    strategy(**settings)
    message = refusal(lambda: strategy(privacy=UserLevelPrivacy(1.0, 1.0, 1e-5), **settings))
    assert "privacy=UserLevelPrivacy(" in message and "but got VariateStrategy: leave out privacy." in message


def test_the_page_shows_who_goes_with_whom() -> None:
    lines = ["| Constraint | Required by | Violated by |", "|---|---|---|"]
    for promise, says in PROMISES.items():
        by, broken_by = (
            names([member.says for member in MEMBERS if promise in getattr(member, side)])
            for side in ("needs", "breaks")
        )
        lines.append(f"| {says} | {by} | {broken_by} |")
    table = "\n".join(lines)
    assert table in PAGE.read_text(), f"the table of {PAGE.name} is out of date; it should be\n{table}"


def names(said: list[str]) -> str:
    """Members in short: parts without their arguments, and by the setting alone if all of its parts are among them."""
    for setting in ("robust", "attack", "privacy", "compressor", "weighting"):
        whole = {member.says for member in MEMBERS if member.says.startswith(f"{setting}=") and "(" in member.says}
        if whole <= set(said):
            said = [setting, *(each for each in said if each not in whole)]
    return ", ".join(dict.fromkeys(f"`{each.partition('(')[0]}`" for each in said))
