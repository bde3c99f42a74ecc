"""What happens to an elastic federation: ranks die or stop, packets get lost, the store dies, the disk is full."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.communication.throttled_links import INTERFACE, SUBNET, Network, command
from benchmarks.fault_tolerance.chaos_case import POLL_SECONDS, SECONDS_TO_END, Broken, Handled, has_saved
from benchmarks.fault_tolerance.chaos_disk import damages, fill
from benchmarks.fault_tolerance.chaos_ranks import End, Hang, Place, Ranks, WrongClock
from benchmarks.fault_tolerance.chaos_run import EPOCHS, Run, fit
from lightning_fed import newest_complete_checkpoint

# After so many retransmissions TCP gives a connection up: 12 s, instead of the quarter of an hour of Linux's default.
FEW_RETRANSMISSIONS, USUAL_RETRANSMISSIONS = 5, 15
LOSS_PERCENT = 30
# Of a store that is gone: connections close, and a rank that waits for a message looks after a ping timeout.
SECONDS_TO_MISS_STORE = 30.0
DAY = 86400


class Links(Network):
    """A machine for each rank, and one for the store, between which packets get lost; a context manager.

    Machines are numbered as ranks are, and the store's comes last.

    Args:
        size: how many ranks.
        retransmissions: after which TCP gives a connection up.
    """

    def __init__(self, size: int, retransmissions: int = FEW_RETRANSMISSIONS) -> None:
        super().__init__(size)
        self.retransmissions = retransmissions
        self.store = size
        self.machines = [*self.namespaces, self.hub]

    def _build(self) -> None:
        super()._build()
        command("ip", "-n", self.hub, "addr", "add", f"{self.address(self.store)}/24", "dev", "bridge")
        chain = "{ type filter hook input priority 0; }"
        for machine in self.machines:
            inside = "ip", "netns", "exec", machine
            command(*inside, "sysctl", "-q", "-w", f"net.ipv4.tcp_retries2={self.retransmissions}")
            command(*inside, "nft", f"add table ip chaos; add chain ip chaos input {chain}")

    @property
    def places(self) -> list[Place]:
        """Of the ranks, and of the store."""
        interfaces = [*(INTERFACE for _ in self.namespaces), "bridge"]
        host = f"{SUBNET}.{self.store + 1}"
        return [Place(machine, interface, host) for machine, interface in zip(self.machines, interfaces)]

    def lose(self, senders: Sequence[int], receivers: Sequence[int], percent: int = 100) -> None:
        """Drop what some machines send to others, or some of it, without a word."""
        addresses = ", ".join(self.address(sender) for sender in senders)
        for receiver in receivers:
            rule = f"ip saddr {{ {addresses} }} numgen random mod 100 <= {percent - 1} drop"
            command("ip", "netns", "exec", self.machines[receiver], "nft", f"add rule ip chaos input {rule}")

    def mend(self) -> None:
        """Let all through again."""
        for machine in self.machines:
            command("ip", "netns", "exec", machine, "nft", "flush chain ip chaos input")


@dataclass
class Elastic:
    """A run whose ranks may die without the others.

    Attributes:
        run: its strategy, folder and ranks.
        draw: decides moments, victims and ways.
        seconds: after which an interrupted run hangs.
    """

    run: Run
    draw: random.Random
    seconds: float = SECONDS_TO_END

    @property
    def ranks(self) -> set[int]:
        """All of them."""
        return {*range(self.run.ranks)}

    def interrupt(self, act: Callable[[Ranks], None], places: list[Place] | None = None) -> dict[int, End]:
        """Start, do something to the ranks after their first checkpoint, and wait for their ends.

        Args:
            act: what to do.
            places: of the ranks, and of the store.
        """
        *of_ranks, store = places or [Place()] * (self.run.ranks + 1)
        with Ranks(self.run.ranks, fit, self.run, places=of_ranks, store=store, log=self.run.log) as ranks:
            while ranks.are_running and not has_saved(self.run.folder):
                time.sleep(POLL_SECONDS)
            time.sleep(self.draw.uniform(0, EPOCHS * self.run.pause / 2))
            act(ranks)
            return ranks.ends(self.seconds)

    def require(self, ends: dict[int, End], ranks: set[int]) -> None:
        """Ask of some ranks that they have ended well, and of one of all that it has led the fit to its last epoch."""
        values = {rank: end.value for rank, end in ends.items()}
        leaders = [value for value in values.values() if value is not None and value["leads"]]
        if any(values[rank] is None for rank in ranks) or [leader["epochs"] for leader in leaders] != [self.run.epochs]:
            raise Broken(f"elastic ranks: {[end.value or end.error for end in ends.values()]}")

    def resume(self) -> None:
        """Go on from the newest checkpoint, with a new store, to the end."""
        run = replace(self.run, resume=str(newest_complete_checkpoint(self.run.folder)))
        with Ranks(run.ranks, fit, run, store=Place(), log=run.log) as ranks:
            self.require(ranks.ends(SECONDS_TO_END), self.ranks)


# ------------------------------------------------------------------------------------------------------------- signals


def kill_elastic(case: Elastic) -> Handled:
    """SIGKILL to all but one or two of three ranks."""
    victims = case.draw.sample(range(case.run.ranks), case.draw.randrange(1, case.run.ranks))

    def act(ranks: Ranks) -> None:
        for victim in victims:
            ranks.send(victim, signal.SIGKILL)
            time.sleep(case.draw.choice([0, 0.5]))

    case.require(case.interrupt(act), case.ranks - {*victims})
    return "the others finished all rounds", None


def stop_elastic(case: Elastic) -> Handled:
    """SIGSTOP, shorter or longer than pings may take, then SIGCONT."""
    victim, seconds = case.draw.randrange(case.run.ranks), case.draw.choice([0.2, 1, 3])

    def act(ranks: Ranks) -> None:
        ranks.send(victim, signal.SIGSTOP)
        time.sleep(seconds)
        ranks.send(victim, signal.SIGCONT)

    case.require(case.interrupt(act), case.ranks)
    return "the leader finished all rounds, and all ended well", None


def kill_store(case: Elastic) -> Handled:
    """SIGKILL to the process that hosts the store; another one takes its place, at once or never, and knows nothing."""
    returns = case.draw.random() < 0.5
    killed = 0.0

    def act(ranks: Ranks) -> None:
        nonlocal killed
        killed = time.monotonic() - ranks.start
        ranks.kill_store(returns)

    ends = case.interrupt(act)
    if all(end.value is not None for end in ends.values()):
        return "too late: the run had ended", None
    if any(end.died or (end.error and "the store of the federation is gone" not in end.error) for end in ends.values()):
        raise Broken(f"the store was killed: {[end.error for end in ends.values()]}")
    if (late := max(end.seconds for end in ends.values()) - killed) > SECONDS_TO_MISS_STORE:
        raise Hang(f"a rank has ended {late:.0f} s after its store")
    case.resume()
    return f"all ranks ended with an error{', also with a new store at the port' * returns}; resumed", None


# ------------------------------------------------------------------------------------------------------------- network


def lose_packets(
    case: Elastic, links: Links, ways: list[tuple[Sequence[int], Sequence[int]]], percent: int, seconds: float | None
) -> dict[int, End]:
    """Lose what goes from some machines to others for some seconds, or from then on."""

    def act(_: Ranks) -> None:
        for senders, receivers in ways:
            links.lose(senders, receivers, percent)
        if seconds is not None:
            time.sleep(seconds)
            links.mend()

    with links:
        try:
            return case.interrupt(act, links.places)
        except Hang as error:
            raise Hang(f"{percent} % of {ways} lost for {seconds} s: {error}") from error


def cut_link(case: Elastic) -> Handled:
    """Cut off a rank, or the link between two, and mend it after some seconds, or never."""
    first, *second = case.draw.sample(range(case.run.ranks), case.draw.choice([1, 2]))
    links = Links(case.run.ranks)
    others = second or [machine for machine in range(links.store + 1) if machine != first]
    ways: list[tuple[Sequence[int], Sequence[int]]] = [([first], others), (others, [first])]
    ends = lose_packets(case, links, ways, 100, case.draw.choice([1.0, 3.0, None]))
    if second:
        case.require(ends, case.ranks)
        return "between two ranks: the leader finished all rounds, and all ended well", None
    case.require(ends, case.ranks - {first})
    how = "it finished too" if ends[first].value else "it ended with an error"
    return f"of one rank: the others finished all rounds, {how}", None


def part_network(case: Elastic) -> Handled:
    """Part the ranks in two, both of which reach the store; for some seconds, or from then on."""
    ranks = case.draw.sample(range(case.run.ranks), case.run.ranks)
    one, other = ranks[:1], ranks[1:]
    ends = lose_packets(
        case, Links(case.run.ranks), [(one, other), (other, one)], 100, case.draw.choice([1.0, 5.0, None])
    )
    case.require(ends, case.ranks)
    return "the leader finished all rounds, and all ended well", None


def lose_one_way(case: Elastic) -> Handled:
    """One rank no longer hears another one, or the store, which still hears it."""
    links = Links(case.run.ranks)
    deaf = case.draw.randrange(case.run.ranks)
    unheard = case.draw.choice([machine for machine in range(links.store + 1) if machine != deaf])
    ends = lose_packets(case, links, [([unheard], [deaf])], 100, case.draw.choice([1.0, 5.0, None]))
    if unheard != links.store:
        case.require(ends, case.ranks)
        return "from a rank: the leader finished all rounds, and all ended well", None
    case.require(ends, case.ranks - {deaf})
    how = "it finished too" if ends[deaf].value else "it ended with an error"
    return f"from the store: the others finished all rounds, {how}", None


def lose_some(case: Elastic) -> Handled:
    """Every machine loses 30 % of what it should receive, from then on; a ping may take the default's 5 s."""
    case.run, case.seconds = replace(case.run, ping_timeout=5.0), 5 * SECONDS_TO_END
    links = Links(case.run.ranks, USUAL_RETRANSMISSIONS)
    machines = range(links.store + 1)
    case.require(lose_packets(case, links, [(machines, machines)], LOSS_PERCENT, None), case.ranks)
    return "the leader finished all rounds, and all ended well", None


# ----------------------------------------------------------------------------------------------------- disk and clocks


def fill_disk_of_elastic(case: Elastic) -> Handled:
    """Leave no room for checkpoints, for some time; then make room again."""
    folder, seconds = Path(case.run.folder), case.draw.choice([0.5, 2.0])

    def act(_: Ranks) -> None:
        filler = fill(folder, case.draw)
        time.sleep(seconds)
        filler.unlink()

    ends = case.interrupt(act)
    if any(end.died or (end.error and "could not be written" not in end.error) for end in ends.values()):
        raise Broken(f"full disk: {[end.error for end in ends.values()]}")
    if spoiled := damages(folder):
        raise Broken(f"the full disk has spoiled a checkpoint: {spoiled}")
    failed = {rank for rank, end in ends.items() if end.error}
    if failed == case.ranks:
        case.resume()
        return "each rank that led raised OSError; resumed from the last checkpoint, which was whole", None
    case.require(ends, case.ranks - failed)
    return f"{len(failed)} ranks that led raised OSError, the others finished all rounds", None


def turn_clock(case: Elastic) -> Handled:
    """The clocks of some ranks jump by a day, forwards or backwards, and maybe back again."""
    folder = Path(case.run.folder)
    folder.mkdir()
    clocks = [WrongClock(folder / f"clock-{rank}") for rank in range(case.run.ranks)]
    turned = case.draw.sample(clocks, case.draw.randint(1, len(clocks)))
    jump, returns = case.draw.choice([-DAY, DAY]), case.draw.random() < 0.5

    def act(_: Ranks) -> None:
        for offset in [jump, *[0] * returns]:
            for clock in turned:
                clock.turn(offset)
            time.sleep(1)

    ends = case.interrupt(act, [*(Place(clock=clock) for clock in clocks), Place()])
    case.require(ends, case.ranks)
    return "the leader finished all rounds, and all ended well", None
