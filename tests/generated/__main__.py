"""Check many generated programs, or a given one (docs/development/testing.md).

python -m tests.generated --seed 1 --count 3000 --workers 2
python -m tests.generated --program '{"strategy": "dfedsam", "batchnorm": true}' --check resume
"""

import argparse
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Lock

from tests.generated.checks import checks_for
from tests.generated.search import Reducer, check_drawn, failures_of, summary
from tests.generated.verdicts import FAILURES
from tests.generated.workers import Worker


def check_given(p, names):
    with Worker(verbose=True) as worker:
        verdicts = worker.check(p, names or checks_for(p))
    for name, verdict in verdicts.items():
        print(f"{name}: {'; '.join(filter(None, verdict))}")
    return any(verdict.outcome in FAILURES for verdict in verdicts.values())


def stored_results(file, seed):
    """By number. A line that an interruption left incomplete is dropped."""
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(f"{line}\n" for line in lines))
    return {result["number"]: result for result in map(json.loads, lines) if result["seed"] == seed}


def search(seed, count, num_workers, file, reduces):
    results, reducer, lock = stored_results(file, seed), Reducer(), Lock()
    pending = [number for number in reversed(range(count)) if number not in results]

    def work():
        with Worker() as worker:
            while True:
                with lock:
                    if not pending:
                        return
                    number = pending.pop()
                result = results[number] = check_drawn(worker, seed, number)
                result["reproductions"] = reducer.reproductions(worker, result) if reduces else []
                with lock, file.open("a") as stream:
                    print(json.dumps(result), file=stream)
                    if failures := failures_of(result):
                        print(f"program {number} fails: {', '.join(failures)}", flush=True)

    with ThreadPoolExecutor(num_workers) as threads:
        try:
            for future in [threads.submit(work) for _ in range(num_workers)]:
                future.result()
        finally:
            pending.clear()
    chosen = [results[number] for number in range(count)]
    print(*(text for result in chosen for text in result["reproductions"]), summary(chosen), sep="\n")
    return any(map(failures_of, chosen))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--results", type=Path, help="the file to resume from; by default build/fuzz/SEED.jsonl")
    parser.add_argument("--no-reduce", action="store_true", help="only store the failing programs")
    parser.add_argument("--program", type=json.loads, help="check this program instead, and show tracebacks")
    parser.add_argument("--check", nargs="+", help="the checks of that program; by default all that apply")
    arguments = parser.parse_args()
    if arguments.program:
        return check_given(arguments.program, arguments.check)
    file = arguments.results or Path("build", "fuzz", f"{arguments.seed}.jsonl")
    return search(arguments.seed, arguments.count, arguments.workers, file, not arguments.no_reduce)


if __name__ == "__main__":
    sys.exit(main())
