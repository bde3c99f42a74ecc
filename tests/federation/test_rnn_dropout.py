"""RNNs that run one layer at a time, against torch's CPU kernels, which draw the same dropout masks."""

from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils._pytree import tree_leaves

from lightning_fed.federation.module.rnn_dropout import layerwise_rnn_dropout


def run(rnn, is_packed):
    """Outputs, final states and gradients; and how often dropout was applied outside torch's kernel."""
    torch.manual_seed(0)
    x, states = torch.randn(4, 4, 3).double(), rnn.num_layers * (1 + rnn.bidirectional)
    hidden, cell = (torch.randn(states, 4, size).double() for size in (rnn.proj_size or 5, 5))
    x = pack_padded_sequence(x, [2, 4, 1, 3], enforce_sorted=False) if is_packed else x
    with mock.patch.object(nn.functional, "dropout", wraps=nn.functional.dropout) as dropout:
        results = tree_leaves(rnn(x, (hidden, cell) if rnn.mode == "LSTM" else hidden))
    gradients = torch.autograd.grad(sum(each.square().sum() for each in results), [*rnn.parameters()])
    return [*results, *gradients], dropout.call_count


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("options", [{}, {"bidirectional": True, "batch_first": True, "bias": False}])
@pytest.mark.parametrize(
    "kind", [nn.LSTM, partial(nn.LSTM, proj_size=2), nn.GRU, nn.RNN, partial(nn.RNN, nonlinearity="relu")]
)
def test_results_and_gradients_are_those_of_torch(kind, options, is_packed):
    rnn = kind(3, 5, num_layers=3, dropout=0.3, **options).double()
    for is_training in (True, False):
        with layerwise_rnn_dropout(rnn.train(is_training), "AutogradCPU"):
            found, calls = run(rnn, is_packed)
        expected, later_calls = run(rnn, is_packed)
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
        assert (calls, later_calls) == (2 * is_training, 0)
