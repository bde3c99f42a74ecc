"""The transformer of the grokking experiments in Grokfast (Lee et al. 2024, arXiv 2405.20233)."""

from __future__ import annotations

import torch
from torch import Tensor, nn

HEADS = 4


class EquationTransformer(nn.Module):
    """Two causal layers read the tokens ``a``, the operator, ``b`` and ``=``, and predict the result.

    As in the authors' code, the vocabulary has ``p + 2`` tokens, and the result has a position that is never read.
    With p = 97 and sizes 128 and 512, that makes 422,784 parameters.

    Shapes:
        pairs ``[B, 2]`` integer, logits ``[B, p + 2]``.
    """

    def __init__(self, p: int, embedding_size: int, hidden_size: int) -> None:
        super().__init__()
        if embedding_size % HEADS:
            raise ValueError(f"embedding_size={embedding_size} must be a multiple of the transformer's {HEADS} heads.")
        self.p = p
        self.tokens = nn.Embedding(p + 2, embedding_size)
        self.positions = nn.Embedding(5, embedding_size)
        self.first = CausalLayer(embedding_size, hidden_size)
        self.second = CausalLayer(embedding_size, hidden_size)
        self.norm = nn.LayerNorm(embedding_size)
        self.head = nn.Linear(embedding_size, p + 2, bias=False)

    def forward(self, pairs: Tensor) -> Tensor:
        a, b = pairs.unbind(dim=1)
        equation = torch.stack([a, torch.full_like(a, self.p + 1), b, torch.full_like(a, self.p)])
        states = self.tokens(equation) + self.positions.weight[:4, None]
        (last,) = self.second(self.first(states), start=3)
        return self.head(self.norm(last))


class CausalLayer(nn.Module):
    """Attention and an MLP. The residual connection starts after the first normalization, as in the authors' code."""

    def __init__(self, width: int, hidden_size: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.attention = nn.MultiheadAttention(width, HEADS)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, hidden_size), nn.GELU(), nn.Linear(hidden_size, width)
        )

    def forward(self, states: Tensor, start: int = 0) -> Tensor:
        """Map ``[T, B, width]`` to the new states of the positions from ``start`` on."""
        keys = self.norm(states)
        queries = keys[start:]
        future = keys.new_ones(len(queries), len(keys), dtype=torch.bool).triu(start + 1)
        attended = queries + self.attention(queries, keys, keys, attn_mask=future)[0]
        return attended + self.mlp(attended)
