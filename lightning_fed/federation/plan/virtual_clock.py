"""Simulated time: what local steps and transfers would take on machines and links that differ, without any waiting.

Shapes: N = clients. Seconds are float64. Every rank computes the whole clock from numbers that all ranks know.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import numpy as np

from lightning_fed.checks import check_numbers, check_paths, content_of, given
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.topology.mixing_matrix import Matrix, entries_of

# Of no paper: round numbers for a computer at home that trains a small model.
SECONDS_PER_STEP = 0.1
LATENCY = 0.05
BANDWIDTH = 12.5e6  # 100 Mbit/s
DEVICE_COLUMNS = "client", "seconds_per_step", "upload", "download"
LATENCY_COLUMNS = "from", "to", "seconds"


class Distribution(ABC):
    """Where a quantity that is not negative comes from."""

    @abstractmethod
    def draw(self, generator: np.random.Generator, size: int) -> np.ndarray:
        """``size`` independent values, float64."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value}' for name, value in vars(self).items())})"


class Constant(Distribution):
    """The same value for every client or link.

    Args:
        value: the constant, at least 0.

    Raises:
        ValueError: for a negative value.
    """

    def __init__(self, value: float) -> None:
        check_numbers("[0, inf]", value=value)
        self.value = value

    def draw(self, generator: np.random.Generator, size: int) -> np.ndarray:
        return np.full(size, self.value, dtype=np.float64)


class Uniform(Distribution):
    """A uniform distribution on an interval.

    Args:
        low: the smallest value, at least 0.
        high: the largest value.

    Raises:
        ValueError: if the interval is empty, or not in [0, inf).
    """

    def __init__(self, low: float, high: float) -> None:
        check_numbers("[0, inf)", low=low, high=high)
        if low > high:
            raise ValueError(f"Uniform: low={low} and high={high} must be finite, with 0 <= low <= high.")
        self.low = low
        self.high = high

    def draw(self, generator: np.random.Generator, size: int) -> np.ndarray:
        return generator.uniform(self.low, self.high, size)


class LogNormal(Distribution):
    """A log-normal distribution: most values are near the median, and a few are many times larger.

    Args:
        median: the median of the distribution, above 0.
        sigma: standard deviation of the natural logarithm; two thirds of the values are within a factor
            ``exp(sigma)`` of the median.

    Raises:
        ValueError: for a setting out of range.
    """

    def __init__(self, median: float, sigma: float) -> None:
        check_numbers("(0, inf)", median=median)
        check_numbers("[0, inf)", sigma=sigma)
        self.median = median
        self.sigma = sigma

    def draw(self, generator: np.random.Generator, size: int) -> np.ndarray:
        return self.median * np.exp(self.sigma * generator.standard_normal(size))


class VirtualClock:
    """Simulates the duration of local steps and transfers, and tracks the virtual time of each client.

    A message from i to j takes ``latency[i, j] + bytes / min(upload[i], download[j])``. A client's k concurrent uploads
    each run at ``upload[i] / k``, and later ones queue. Sending does not block the client, and concurrent downloads do
    not share bandwidth. The server has unlimited bandwidth. Its latency to and from a client is sampled like any other
    or, with latencies from a file, is the mean of that client's latencies.

    Args:
        seconds_per_step: duration of one local optimizer step; by default 0.1.
        latency: message delay in seconds for each ordered pair of clients; by default 0.05.
        bandwidth: a client's upload and download speed in bytes per second; ``inf`` is unlimited; by default 12.5e6
            (100 Mbit/s). The defaults are not taken from a paper.
        devices_csv: a file with the columns ``client,seconds_per_step,upload,download``, one line per client, instead
            of ``seconds_per_step`` and ``bandwidth``.
        latency_csv: a file with the columns ``from,to,seconds``, instead of ``latency``; one direction of a pair
            stands for both, if the other has no line.
        latency_matrix_ms: a CSV file with a square matrix of one-way delays in milliseconds between M locations, from
            row to column, instead of ``latency``. Client i is at the location of row ``i % M``, whatever its label.
            Negative entries count as missing and take the opposite direction's value, or else the median.

    Attributes:
        now: float64 ``[N]``, each client's own time.
        server_now: the server's virtual time.
        training_seconds: total duration of all clients' local steps, the *training resources* of a run.

    Raises:
        ValueError: if a quantity is given twice, or is out of range; files are read, and checked, at set-up.
    """

    def __init__(
        self,
        seconds_per_step: Distribution | float | None = None,
        latency: Distribution | float | None = None,
        bandwidth: Distribution | float | None = None,
        devices_csv: str | None = None,
        latency_csv: str | None = None,
        *,
        latency_matrix_ms: str | None = None,
    ) -> None:
        for name, value, file_name, path in (
            ("seconds_per_step", seconds_per_step, "devices_csv", devices_csv),
            ("bandwidth", bandwidth, "devices_csv", devices_csv),
            ("latency", latency, "latency_csv", latency_csv),
            ("latency", latency, "latency_matrix_ms", latency_matrix_ms),
            ("latency_csv", latency_csv, "latency_matrix_ms", latency_matrix_ms),
        ):
            if value is not None and path is not None:
                raise ValueError(f"{name} and {file_name}={path!r} set the same quantity. Pass only one of them.")
        check_paths(**given(devices_csv=devices_csv, latency_csv=latency_csv, latency_matrix_ms=latency_matrix_ms))
        self.seconds_per_step = as_distribution("seconds_per_step", seconds_per_step, SECONDS_PER_STEP, "[0, inf)")
        self.latency = as_distribution("latency", latency, LATENCY, "[0, inf)")
        self.bandwidth = as_distribution("bandwidth", bandwidth, BANDWIDTH, "(0, inf]")
        self.devices_csv = devices_csv
        self.latency_csv = latency_csv
        self.latency_matrix_ms = latency_matrix_ms
        self._bound: tuple[int, int] | None = None

    def __repr__(self) -> str:
        """Tells files by what they hold, wherever they are and whatever they are called."""
        drawn = f"{self.seconds_per_step}, {self.latency}, {self.bandwidth}"
        paths = self.devices_csv, self.latency_csv or self.latency_matrix_ms
        files = [content_of(path) if path else None for path in paths]
        return f"VirtualClock({drawn}, devices={files[0]}, latencies={files[1]})"

    # ------------------------------------------------------------------------------------------------------- set-up

    def bind(self, num_clients: int, seed: int) -> None:
        """Sample or read the client and link speeds, and start at time 0. Repeated calls have no effect.

        Raises:
            ValueError: if a setting or a line of a file is invalid.
        """
        if self._bound == (num_clients, seed):
            return
        if self.devices_csv is not None:
            steps, upload, download = read_devices(self.devices_csv, num_clients)
        else:
            steps = self.seconds_per_step.draw(draws("steps", seed), num_clients)
            upload = download = self.bandwidth.draw(draws("bandwidth", seed), num_clients)
        if not np.isfinite(steps).all():
            raise ValueError("seconds_per_step must be finite: a client would never end its first step.")
        if not (upload > 0).all():
            raise ValueError("bandwidth (bytes per second) must be above 0: a transfer would never end.")
        self._seconds_per_step = steps
        # The last entry is the server's.
        self._upload, self._download = np.append(upload, np.inf), np.append(download, np.inf)
        self._latency = self._latencies(num_clients, seed)
        self._bound = num_clients, seed
        self.reset()

    def check_ids(self, ids: Sequence[str]) -> None:
        """Raise a ValueError if a file uses these ids of the data's clients for other clients."""
        from lightning_fed.federation.plan.tables import check_table_ids

        if self.devices_csv is not None:
            check_table_ids("devices_csv", self.devices_csv, DEVICE_COLUMNS, 1, ids)
        if self.latency_csv is not None:
            check_table_ids("latency_csv", self.latency_csv, LATENCY_COLUMNS, 2, ids)

    def reset(self) -> None:
        """Set all times to 0."""
        assert self._bound is not None, "a clock is bound to its clients before it runs"
        self.now, self._upload_is_free = np.zeros(self._bound[0]), np.zeros(self._bound[0])
        self.server_now = 0.0
        self.training_seconds = 0.0

    def _latencies(self, num_clients: int, seed: int) -> np.ndarray:
        """Seconds from row to column ``[N + 1, N + 1]``; the last row and column are the server's."""
        from lightning_fed.federation.plan.latency_matrix import read_latency_matrix

        if self.latency_csv is not None:
            return read_latencies(self.latency_csv, num_clients)
        if self.latency_matrix_ms is not None:
            return with_server(read_latency_matrix(self.latency_matrix_ms, num_clients))
        shape = num_clients + 1, num_clients + 1
        if isinstance(self.latency, Constant):
            latency = np.broadcast_to(np.float64(self.latency.value), shape)
        else:
            # Drawn by rows into float32: 4 MB for 1,000 clients, and no larger array on the way.
            latency, generator = np.empty(shape, dtype=np.float32), draws("latency", seed)
            for row in latency:
                row[:] = self.latency.draw(generator, len(row))
        if not np.isfinite(latency[0] if isinstance(self.latency, Constant) else latency).all():
            raise ValueError("latency (seconds) must be finite: a message would never arrive.")
        return latency

    # ---------------------------------------------------------------------------------------------- what things take

    def compute_seconds(self, client: int, local_steps: int) -> float:
        """Seconds that a client takes for some optimizer steps."""
        return float(self._seconds_per_step[client]) * local_steps

    def transfer_seconds(self, sender: int, receiver: int, num_bytes: int) -> float:
        """Seconds for a message between two clients without concurrent uploads; 0 from a client to itself."""
        return float(self._transfer(np.array(sender), np.array(receiver), num_bytes))

    def download_seconds(self, client: int, num_bytes: int) -> float:
        """Seconds for a message from the server to a client."""
        return self.transfer_seconds(len(self.now), client, num_bytes)

    def upload_seconds(self, client: int, num_bytes: int) -> float:
        """Seconds for a message from a client to the server."""
        return self.transfer_seconds(client, len(self.now), num_bytes)

    def _transfer(self, senders: np.ndarray, receivers: np.ndarray, num_bytes: int | np.ndarray) -> np.ndarray:
        rate = np.minimum(self._upload[senders], self._download[receivers])
        return np.where(senders == receivers, 0.0, self._latency[senders, receivers] + num_bytes / rate)

    @property
    def elapsed(self) -> float:
        """The latest virtual time of any participant, in seconds."""
        return float(max(self.now.max(), self.server_now))

    # ------------------------------------------------------------------------------------------------ what happens

    def local_work(self, clients: np.ndarray, local_steps: Sequence[int] | np.ndarray) -> None:
        """Advance each client's time by the duration of its local steps.

        Args:
            clients: client indices, int64 ``[cohort]``.
            local_steps: step counts, ``[cohort]``, in the order of ``clients``.
        """
        seconds = self._seconds_per_step[clients] * np.asarray(local_steps)
        self.now[clients] += seconds
        self.training_seconds += float(seconds.sum())

    def mixed(self, support_NN: Matrix, row_bytes: int) -> None:
        """Advance each client's time until the messages of all its in-neighbors have arrived (synchronous gossip).

        Args:
            support_NN: client i waits for each j with ``support[i, j] != 0``.
            row_bytes: size of one message in bytes.
        """
        receivers, senders, _ = entries_of(support_NN)
        travels = receivers != senders
        self.arrived(receivers[travels], senders[travels], row_bytes)

    def arrived(self, receivers: np.ndarray, senders: np.ndarray, row_bytes: int) -> None:
        """Advance each receiver's time until its message has arrived; indices are int64 ``[messages]``."""
        np.maximum.at(self.now, receivers, self._send(senders, receivers, row_bytes))

    def uploaded(self, clients: np.ndarray, row_bytes: int | np.ndarray) -> None:
        """Advance the server's time until all uploads have arrived; sizes are per client, or one for all."""
        arrivals = self._send(np.asarray(clients), np.full(len(clients), len(self.now)), row_bytes)
        self.server_now = float(arrivals.max(initial=self.server_now))

    def _send(self, senders: np.ndarray, receivers: np.ndarray, num_bytes: int | np.ndarray) -> np.ndarray:
        """When messages arrive that clients send now, ``[messages]``."""
        return self.arrivals(self.now[senders], self._upload_is_free, senders, receivers, num_bytes)

    def arrivals(
        self,
        now: np.ndarray | float,
        upload_is_free: np.ndarray,
        senders: np.ndarray,
        receivers: np.ndarray,
        num_bytes: int | np.ndarray,
    ) -> np.ndarray:
        """Return the arrival times, ``[messages]``. A client's concurrent uploads finish together.

        Args:
            now: send time, per message or one for all.
            upload_is_free: time at which each client's earlier uploads finish, float64 ``[N]``; updated in place.
            senders: client indices, int64 ``[messages]``, like ``receivers``.
            num_bytes: size in bytes, per message or one for all.
        """
        _, places = np.unique(senders, return_inverse=True)  # so that a few messages do not cost a count per client
        of_each = np.bincount(places, np.broadcast_to(num_bytes, senders.shape))[places]
        leaves = np.maximum(now, upload_is_free[senders])
        on_uplink = of_each / self._upload[senders]
        upload_is_free[senders] = leaves + on_uplink
        return leaves + self._latency[senders, receivers] + np.maximum(on_uplink, num_bytes / self._download[receivers])

    def downloaded(self, clients: np.ndarray, row_bytes: int | np.ndarray) -> None:
        """Advance each client's time until the server's message has arrived."""
        server = np.full(len(clients), len(self.now))
        arrivals = self.server_now + self._transfer(server, np.asarray(clients), row_bytes)
        self.now[clients] = np.maximum(self.now[clients], arrivals)

    # -------------------------------------------------------------------------------------------------- checkpoints

    def state(self) -> dict[str, Any]:
        """Return all times and the arguments of :meth:`bind` as plain values."""
        assert self._bound is not None
        num_clients, seed = self._bound
        return {
            "num_clients": num_clients,
            "seed": seed,
            "now": self.now.tolist(),
            "upload_is_free": self._upload_is_free.tolist(),
            "server_now": self.server_now,
            "training_seconds": self.training_seconds,
        }

    def load_state(self, state: dict[str, Any]) -> None:
        """Restore the devices, links and times from the result of :meth:`state`."""
        self.bind(state["num_clients"], state["seed"])
        self.now = np.array(state["now"], dtype=np.float64)
        self._upload_is_free = np.array(state["upload_is_free"], dtype=np.float64)
        self.server_now = state["server_now"]
        self.training_seconds = state["training_seconds"]


def as_distribution(name: str, value: Distribution | float | None, default: float, interval: str) -> Distribution:
    """A plain number as the distribution that always gives it.

    Raises:
        ValueError: naming the setting, if a number is out of its interval.
    """
    if isinstance(value, Distribution):
        return value
    value = default if value is None else value
    check_numbers(interval, **{name: value})
    return Constant(float(value))


def draws(quantity: str, seed: int) -> np.random.Generator:
    """The random numbers of one quantity of the clock."""
    number = ("steps", "bandwidth", "latency").index(quantity)
    return np.random.default_rng(derive_seed(Stream.CLOCK, seed, number))


def read_devices(path: str, num_clients: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Seconds per step, upload and download ``[N]`` (bytes per second) of every client.

    Raises:
        ValueError: for a client that is unknown, named twice or missing, and for numbers out of range.
    """
    from lightning_fed.federation.plan.tables import read_table

    columns = DEVICE_COLUMNS[1:]
    devices = np.full((num_clients, len(columns)), np.nan)
    for line in read_table("devices_csv", path, DEVICE_COLUMNS, id_columns=["client"], num_clients=num_clients):
        client = line.client("client", num_clients)
        if not np.isnan(devices[client, 0]):
            raise line.error(f"client {client} has a line already: keep one of them.")
        devices[client] = [line.values[column] for column in columns]
        if not (0 <= devices[client, 0] < math.inf and devices[client, 1] > 0 and devices[client, 2] > 0):
            raise line.error(
                "seconds_per_step must be finite and at least 0, upload and download (bytes per second) above 0."
            )
    missing = np.flatnonzero(np.isnan(devices[:, 0]))
    if len(missing):
        raise ValueError(
            f"devices_csv={path!r} has no line for clients {missing[:10].tolist()}: add them, or lower "
            f"num_clients={num_clients}."
        )
    seconds, upload, download = devices.T
    return seconds, upload, download


def read_latencies(path: str, num_clients: int) -> np.ndarray:
    """Seconds from row to column ``[N + 1, N + 1]``; the server's, last, are the means of each client's.

    Raises:
        ValueError: for a client that is unknown, a pair that is named twice or missing, and a time out of range.
    """
    from lightning_fed.federation.plan.tables import read_table

    latency = np.full((num_clients, num_clients), np.nan, dtype=np.float64)
    for line in read_table("latency_csv", path, LATENCY_COLUMNS, id_columns=["from", "to"], num_clients=num_clients):
        pair, seconds = (line.client("from", num_clients), line.client("to", num_clients)), line.values["seconds"]
        if not np.isnan(latency[pair]):
            raise line.error(f"the pair from={pair[0]}, to={pair[1]} has a line already: keep one of them.")
        if not 0 <= seconds < math.inf:
            raise line.error(f"seconds={seconds:g} must be finite and at least 0.")
        latency[pair] = seconds
    latency = np.where(np.isnan(latency), latency.T, latency)
    np.fill_diagonal(latency, 0.0)
    missing = np.argwhere(np.isnan(latency))
    if len(missing):
        raise ValueError(
            f"latency_csv={path!r} has no line between clients {missing[0][0]} and {missing[0][1]}: add one direction "
            f"of every pair, or lower num_clients={num_clients}."
        )
    return with_server(latency)


def with_server(latency: np.ndarray) -> np.ndarray:
    """Zero the diagonal of latencies ``[N, N]``, and append each client's mean as the server's row and column."""
    np.fill_diagonal(latency, 0.0)
    num_clients = len(latency)
    others = max(num_clients - 1, 1)
    complete = np.zeros((num_clients + 1, num_clients + 1))
    complete[:-1, :-1] = latency
    complete[:-1, -1] = latency.sum(axis=1) / others
    complete[-1, :-1] = latency.sum(axis=0) / others
    return complete
