"""The first sections for a table's model: is it any good, and did federating help?"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from lightning_fed.callbacks.tables.table_monitor import FOLDER, SCORES
from lightning_fed.compat.storage.records import read_record
from lightning_fed.report.page import Section, not_private
from lightning_fed.report.plots import Table, against_truth, written

Scores = Mapping[str, Any]  # what TableMonitor has recorded
MODELS = {
    "federated": "Federated model",
    "constant": "Same answer for every row",
    "alone": "Each site alone (linear model)",
    "pooled": "All rows in one place (linear model)",
}
METRICS = {
    "auroc": ("AUROC", "how often a row of a class is ranked above another row; 0.5 is guessing, 1 is perfect"),
    "average_precision": ("Average precision", "how well the top rows single out the class; guessing gives its share"),
    "balanced_acc": ("Balanced accuracy", "the share of a class that is found, averaged over the classes"),
    "r2": ("R²", "the share of the variation that is explained; 0 is guessing the average, 1 is perfect"),
    "mae": ("Mean absolute error", "how far a prediction is off on average, in the target's unit"),
}
WEAK = {"auroc": 0.7, "r2": 0.3}
SUSPICIOUS = 0.97  # AUROC or R²
MIN_ROWS = 20  # for a verdict


def sections_in(folder: Path) -> list[Section]:
    """Those of a run; none without a TableMonitor."""
    if not (path := folder / FOLDER / SCORES).is_file():
        return []
    sections = [*table_sections(scores := read_record(path))]
    return not_private(sections) if scores["is_private"] else sections


def table_sections(scores: Scores) -> Iterator[Section]:
    title = f"Is this model any good at predicting {scores['target']}?"
    if "scores" not in scores:
        why = "The run has no finite validation results of the global or personal models. Set client_eval_split or val."
        yield Section(title, why, verdict="Unknown: the model was not scored on held-out rows.")
    else:
        by_model = scores["scores"]
        table = [["", *(METRICS[name][0] for name in by_model["federated"])]]
        table += [[label, *map(cell, by_model[name].values())] for name, label in MODELS.items() if name in by_model]
        text = " ".join([*scores.get("problems", ()), *comparisons(scores)])
        yield Section(title, text, table, verdict=verdict(scores), notes=[*notes(scores)])
        yield from mistakes(scores)
    left_out = ", ".join(f"{name} ({why})" for name, why in scores["left_out"].items())
    yield Section("Columns", table=[["used", "left out"], [", ".join(scores["used"]), left_out or "none"]])
    if scores.get("sites"):
        yield each_site(scores)


def direction(scores: Scores, baseline: str) -> int | None:
    """1 if the model is better beyond chance, -1 if it is worse, 0 if neither; None without enough rows."""
    gain = scores["gains"].get(baseline, ())
    return (gain[1] > 0) - (gain[2] < 0) if len(gain) == 3 and scores["rows"] >= MIN_ROWS else None


def verdict(scores: Scores) -> str:
    metric, estimate = next(iter(scores["scores"]["federated"].items()))
    if (sign := direction(scores, "constant")) is None:
        return f"Unknown: too few rows{' of each class' * bool(scores['classes'])} were held out to judge this model."
    if sign < 1:
        is_open = sign == 0 and estimate[-1] > WEAK[metric]
        more = " More rows could still show that it is useful." * is_open
        return f"As far as these rows tell, this model is no better than giving the same answer for every row.{more}"
    if counts := scores.get("confusion"):
        chance = 1 / np.count_nonzero(np.sum(counts, axis=1))
        if min(scores["scores"]["federated"]["balanced_acc"]) <= chance + 1e-9:
            return (
                "This model's probabilities rank rows better than guessing, but the classes that it predicts are no "
                "better than giving the same answer for every row."
            )
    if estimate[0] < WEAK[metric]:
        return "This model is better than giving the same answer for every row, but its predictions are weak."
    return "This model is clearly better than giving the same answer for every row."


def comparisons(scores: Scores) -> Iterator[str]:
    if (sign := direction(scores, "alone")) is not None:
        yield {
            1: "Federating helped: the model beats the linear models that sites can fit alone.",
            0: "Federating made no clear difference from the linear models that sites can fit alone.",
            -1: "Federating did not help: sites do better with their own linear models. Try a personalized method.",
        }[sign]
    if (sign := direction(scores, "pooled")) is not None:
        relation = {1: "better than", 0: "not clearly different from", -1: "worse than"}[sign]
        yield f"The model is {relation} a linear model with all rows in one place."
    counts = scores.get("confusion", ())
    if missed := [
        f"{row[k]} of {sum(row)} rows of “{scores['classes'][k]}”"
        for k, row in enumerate(counts)
        if 5 * row[k] < sum(row)
    ]:
        yield f"It finds {', '.join(missed[:5])}. Use its probabilities, or train with --model.class_weights balanced."
    metric = next(iter(scores["scores"]["federated"]))
    if any(each[metric] and each[metric][0] >= SUSPICIOUS for each in scores["scores"].values()):
        yield "So high a score can mean that a column gives the answer away: check that all are known beforehand."


def notes(scores: Scores) -> Iterator[str]:
    whose = " of this site" * scores["is_site"]
    yield f"Measured on {scores['rows']:,} rows{whose} that were held out from training. Brackets are 95 % intervals."
    if person := scores.get("person"):
        yield f"Rows with the same “{person}” count as one person's, and were held out together."
    for name in scores["scores"]["federated"]:
        label, meaning = METRICS[name]
        if name == "average_precision" and len(scores["classes"]) == 2:
            rarer = scores["classes"][np.sum(scores["confusion"], axis=1).argmin()]
            meaning = meaning.replace("the class", f"“{rarer}”")
        yield f"{label}: {meaning}."
    if "best_round" in scores:
        name, estimate = next(iter(scores["scores"]["kept"].items()))
        yield (
            f"Round {scores['best_round']} of {scores['rounds']} was kept. Expect the scores above on new rows. Its "
            f"{METRICS[name][0]} on these rows, {cell(estimate[:1])}, is not independent, because they chose it; in "
            "the tables, each half of them is predicted by the round that was best on the other half."
        )


def mistakes(scores: Scores) -> Iterator[Section]:
    if classes := scores["classes"]:
        rows = [[f"truly {name}", *map(written, row)] for name, row in zip(classes, scores["confusion"])]
        yield Section("Confusion matrix", table=[["held-out rows", *(f"predicted {name}" for name in classes)], *rows])
    elif scores["binned"]:
        title = "Groups of rows: mean ± standard deviation. A perfect model lies on the line."
        yield Section("Predicted against true values", plots=[against_truth(title, scores["binned"], scores["target"])])


def each_site(scores: Scores) -> Section:
    metric, models = "auroc" if scores["classes"] else "mae", [name for name in MODELS if name in scores["scores"]]
    table: Table = [["site", "held-out rows", *(MODELS[name] for name in models)]]
    for site, own in scores["sites"].items():
        cells = [cell(own["scores"][name][metric] if "scores" in own else ()) for name in models]
        table.append([site, f"{own['rows']:,}", *cells])
    text = f"{METRICS[metric][0]}; {'higher' if scores['classes'] else 'lower'} is better. A value without an interval "
    is_cut = sum(own["rows"] for own in scores["sites"].values()) < scores["rows"]
    return Section("Each site", f"{text}rests on too few rows.{' Smaller sites are omitted.' * is_cut}", table)


def cell(estimate: Sequence[float]) -> str:
    if not estimate:
        return "too few rows"
    is_tiny = 0 < max(map(abs, estimate)) < 0.05 and min(estimate) >= 0
    value, *ends = (
        format(each, ".2g" if is_tiny else ",.2f" if abs(estimate[0]) < 100 else ",.0f") for each in estimate
    )
    return (f"{value} ({ends[0]} to {ends[1]})" if ends else value).replace("-0.00", "0.00")
