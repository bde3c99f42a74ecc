"""Checks drawn programs, reduces those that fail, and summarizes the results."""

import json
import re
from collections import Counter, defaultdict

from tests.generated.axes import draw, generator_for
from tests.generated.checks import checks_for
from tests.generated.comparisons import without
from tests.generated.verdicts import FAILURES, Verdict

LABELS = {
    "right": "right",
    "refused": "refused before the first step",
    "crashed": "crashed or refused late",
    "wrong": "silently wrong",
    "skipped": "invalid in plain Lightning too",
}


def check_drawn(worker, seed, number):
    """The result of one program, as JSON values."""
    p = draw(seed, number)
    verdicts = worker.check(p, checks_for(p, generator_for(seed, number, "checks")))
    return {"seed": seed, "number": number, "program": p, "verdicts": verdicts}


def failures_of(result):
    verdicts = {name: Verdict(*verdict) for name, verdict in result["verdicts"].items()}
    return {name: verdict for name, verdict in verdicts.items() if verdict.outcome in FAILURES}


def outcome_of(result):
    """The worst outcome of a program's checks, or else that of its fit."""
    outcomes = [outcome for outcome, _, _ in result["verdicts"].values()]
    return next((failure for failure in FAILURES if failure in outcomes), outcomes[0])


class Reducer:
    """Removes keys from a failing program as long as it fails in the same way."""

    def __init__(self):
        self.known = defaultdict(list)  # reduced programs by check and kind of failure

    def reduce(self, worker, p, name, verdict):
        def fails(smaller):
            nonlocal p, verdict
            if name not in checks_for(smaller):
                return False
            found = worker.check(smaller, [name])[name]
            if found[:2] == verdict[:2]:
                p, verdict = smaller, found
            return p is smaller

        def remove(keys):
            if keys and not fails(without(p, *keys)) and len(keys) > 1:
                remove(keys[len(keys) // 2 :])
                remove(keys[: len(keys) // 2])

        # Most failures repeat an earlier one, perhaps with other values. Trying its keys first saves most fits.
        known = self.known[name, verdict.kind]
        if any(keys <= p.keys() and fails({key: p[key] for key in p if key in keys}) for keys in known):
            return p, verdict
        remove([key for key in p if key != "strategy"])
        if p["strategy"] != "fedavg":
            fails(p | {"strategy": "fedavg"})
        known.append({*p})
        return p, verdict

    def reproductions(self, worker, result):
        """A description and a command for each failed check."""
        texts = []
        for name, verdict in failures_of(result).items():
            p, verdict = self.reduce(worker, result["program"], name, verdict)
            command = f"python -m tests.generated --check {name} --program '{json.dumps(p)}'"
            origin = f"seed {result['seed']}, program {result['number']}"
            texts.append(f"{LABELS[verdict.outcome]} ({origin}): {verdict.kind}; {verdict.detail}\n    {command}")
        return texts


def summary(results):
    programs, checks, refusals = Counter(map(outcome_of, results)), defaultdict(Counter), Counter()
    for result in results:
        for name, (outcome, kind, _) in result["verdicts"].items():
            checks[name][f"right but {kind}" if outcome == "right" and kind else outcome] += 1
            if outcome == "refused":
                refusals[re.sub(r"\b(\w+Strategy|\d[\d.]*)\b", "_", kind)[:160]] += 1
    lines = ["Refusals:", *(f"{count:6}  {message}" for message, count in refusals.most_common()), "Checks:"]
    for name, counts in checks.items():
        lines.append(f"  {name:15}" + ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    lines += [f"{len(results)} programs:", *(f"{programs[key]:6}  {label}" for key, label in LABELS.items())]
    return "\n".join(lines)
