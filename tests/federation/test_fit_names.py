"""Fits that meet in one store: all ranks of a program call one the same, and no other program does."""

from __future__ import annotations

import atexit
import os
import time

import pytest
from elastic_ranks import ElasticRanks

from lightning_fed.features.sites.store.store import connect_store, next_fit_name, store_address

pytestmark = pytest.mark.integration


def name_fits(count: int, ends: bool) -> list[str]:
    """Names of some fits; then the program ends, or waits to be killed."""
    address = store_address()
    assert address is not None
    names = [next_fit_name(*address, int(os.environ["RANK"])) for _ in range(count)]
    connect_store(*address, 10.0).set(f"named by {os.environ['RANK']}", "".join(names))
    if not ends:
        time.sleep(60)
    atexit._run_exitfuncs()
    return names


def test_a_program_that_follows_another_on_the_store_has_fits_of_its_own() -> None:
    with ElasticRanks(2, name_fits, 2, True) as ranks:
        first = ranks.results()
        for rank in range(2):
            ranks.restart(rank)
        second = ranks.results()
    assert first[0] == first[1] and second[0] == second[1]
    assert len({*first[0], *second[0]}) == 4


def test_a_rank_that_is_started_again_finds_the_fits_of_its_program_while_another_lives() -> None:
    with ElasticRanks(2, name_fits, 1, False) as ranks:
        before = {rank: ranks.await_key(f"named by {rank}") for rank in range(2)}
        ranks.store.delete_key("named by 1")
        ranks.restart(1)
        assert ranks.await_key("named by 1") == before[0] == before[1]


def test_a_run_that_resumes_when_all_ranks_have_crashed_has_fits_of_its_own() -> None:
    with ElasticRanks(2, name_fits, 1, False) as ranks:
        before = {ranks.await_key(f"named by {rank}") for rank in range(2)}
        for rank in range(2):
            ranks.kill(rank)
            ranks.store.delete_key(f"named by {rank}")
        for rank in range(2):
            ranks.restart(rank)
        after = {ranks.await_key(f"named by {rank}") for rank in range(2)}
    assert len(before) == len(after) == 1 and before != after
