"""Latencies of a virtual clock from a square matrix."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from lightning_fed import VirtualClock

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def clock_of(text: str) -> VirtualClock:
    Path("pings.csv").write_text(text, encoding="utf-8")
    clock = VirtualClock(latency_matrix_ms="pings.csv", bandwidth=float("inf"))
    clock.bind(3, 0)
    return clock


def milliseconds(clock: VirtualClock) -> list[list[float]]:
    return [[round(1000 * clock.transfer_seconds(i, j, 1), 6) for j in range(3)] for i in range(3)]


@pytest.mark.parametrize(
    "text",
    [
        "0.5,20\n30,1\n",
        "\ufeff0,5;20\r\n30;1\r\n",
        "# pings\n5e-1  20\n\n30 1",
        "Oslo,Lima\n0.5,20\n30,1\n",
        ",0,1\n0,0.5,20\n1,30,1\n",
        "Ping times\ncity\tOSLO\tLima\nOslo\t0.5\t20\nLima\t30\t1\n",
    ],
)
def test_clients_cycle_through_the_locations(text: str) -> None:
    clock = clock_of(text)
    assert milliseconds(clock) == [[0, 20, 0.5], [30, 0, 30], [0.5, 20, 0]]
    clock.uploaded(np.array([0]), 1)
    assert clock.server_now == pytest.approx((20 + 0.5) / 2000)


def test_failed_measurements_are_filled_in() -> None:
    with pytest.warns(UserWarning, match="3 negative entries"):
        assert milliseconds(clock_of("0,-1,-1\n10,0,20\n-1,90,0")) == [[0, 10, 20], [10, 0, 20], [20, 90, 0]]


def test_the_settings_record_the_content() -> None:
    assert repr(clock_of("0,1\n1,0")) != repr(clock_of("0,2\n1,0"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing\n", "no numbers"),
        ("0,1,2\n1,0,2\n", "line 1: 3 values, but the matrix has 2 rows"),
        ("0,1\nsoon,0\n", "line 2: latency='soon' is not a number"),
        ("0,inf\n1,0\n", "line 1: latencies must be finite"),
        ("0,-1\n-1,0\n", "all latencies between locations are negative"),
        (",a,b\nb,1,0\na,0,1\n", "same order"),
        ("from,to,seconds\n0,1,1\n0,2,1\n1,2,1\n", "pass it as latency_csv"),
    ],
)
def test_bad_matrices_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=f"latency_matrix_ms=.*{message}"):
        clock_of(text)
