"""Validation metrics of a table, whose states are sums. Shapes: B = rows, K = classes.

Undefined values are omitted, since a small site often lacks a class. The stock metrics count such a class as zero.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torchmetrics import Metric

MAX_LOGIT = 12.0


class ClassScores(Metric):
    """AUROC, average precision and balanced accuracy, from histograms of each class's log-odds.

    Values are means over the classes that occur. Of two classes, average precision is that of the rarer one.
    """

    full_state_update = False
    counts: Tensor
    hits: Tensor

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.bins = max(64, 4096 // num_classes)
        self.add_state("counts", torch.zeros(num_classes * 2 * self.bins, dtype=torch.int64), "sum")
        self.add_state("hits", torch.zeros(num_classes, dtype=torch.int64), "sum")

    def update(self, logits_BK: Tensor, targets_B: Tensor) -> None:
        classes = torch.arange(logits_BK.shape[1], device=logits_BK.device)
        odds = logits_BK.float().softmax(1).logit().nan_to_num().clamp(-MAX_LOGIT, MAX_LOGIT)
        bins = ((MAX_LOGIT - odds) / (2 * MAX_LOGIT) * (self.bins - 1)).long()  # the most likely first
        places = ((2 * classes + (targets_B[:, None] == classes)) * self.bins + bins).flatten()
        self.counts = self.counts.index_add(0, places, torch.ones_like(places))
        self.hits = self.hits.index_add(0, targets_B, (logits_BK.argmax(1) == targets_B).long())

    def compute(self) -> dict[str, Tensor]:
        counts = self.counts.cpu().double().view(-1, 2, self.bins)
        if (occurs := counts[:, 1].sum(1) > 0).sum() < 2:
            return {}
        others, members = counts[occurs].unbind(1)
        found, sizes = members.cumsum(1), members.sum(1)
        precision = (members * found / (found + others.cumsum(1)).clamp(min=1)).sum(1) / sizes
        return {
            "auroc": ((others * (found - members / 2)).sum(1) / (sizes * others.sum(1))).mean(),
            "average_precision": precision[sizes.argmin()] if len(counts) == 2 else precision.mean(),
            "balanced_acc": (self.hits.cpu()[occurs] / sizes).mean(),
        }


class RegressionScores(Metric):
    """R², if the standardized targets vary."""

    full_state_update = False
    sums: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.add_state("sums", torch.zeros(4), "sum")

    def update(self, outputs_B1: Tensor, targets_B: Tensor) -> None:
        y = targets_B.float()
        self.sums = self.sums + torch.stack([torch.ones_like(y), y, y**2, (outputs_B1[:, 0] - y) ** 2]).sum(1)

    def compute(self) -> dict[str, Tensor]:
        count, total, squares, errors = self.sums.cpu().double()
        variation = squares - total**2 / count
        return {"r2": 1 - errors / variation} if variation > 1e-5 * squares else {}
