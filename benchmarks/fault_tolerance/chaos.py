"""What is lost when runs are killed, stopped, starved of disk or network, or find their checkpoints damaged: nothing.

``kills``: SIGKILL at random moments, over all strategies, on one rank and on two; the resumed run must end with the
bits of the uninterrupted one. ``ranks``: what 1, 2 or 4 ranks have saved is resumed on another number of them.
``loop``: for some minutes, random interruptions of all kinds, or of those that ``--injections`` names. ``soak``:
thousands of rounds in one process, or on two elastic ranks.

Every part prints a markdown table, and exits with 1 if something was lost, or hung.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks.fault_tolerance.chaos_injections import INJECTIONS
from benchmarks.fault_tolerance.chaos_kills import measure_kills, measure_ranks
from benchmarks.fault_tolerance.chaos_loop import measure_loop
from benchmarks.fault_tolerance.chaos_run import STRATEGIES
from benchmarks.fault_tolerance.chaos_soak import RUNS, measure_soak


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["kills", "ranks", "loop", "soak"])
    parser.add_argument("--strategies", nargs="+", choices=RUNS, help="by default all; of a soak, four")
    parser.add_argument("--moments", type=int, default=50, help="of kills")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2], help="of killed runs, in turn")
    parser.add_argument("--minutes", type=float, default=30.0, help="of the loop")
    parser.add_argument("--injections", nargs="+", choices=INJECTIONS, default=list(INJECTIONS), help="of the loop")
    parser.add_argument("--rounds", type=int, default=20000, help="of a soak")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--episode", type=int, default=0, help="of the loop, the first one")
    args = parser.parse_args()
    strategies = args.strategies or list(STRATEGIES)
    if args.part == "kills":
        failed = measure_kills(args.moments, strategies, args.ranks, args.seed)
    elif args.part == "ranks":
        failed = measure_ranks(strategies, args.seed)
    elif args.part == "loop":
        failed = measure_loop(args.minutes, strategies, args.injections, args.seed, args.episode)
    else:
        failed = measure_soak(args.strategies or ["FedAvg, cohorts", "CHOCO", "MoDeST", "elastic MoDeST"], args.rounds)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
