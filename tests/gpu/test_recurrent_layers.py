"""Dropout in stacked RNNs comes from torch's generator, so that cuDNN has no random state to rebuild."""

from unittest import mock

import pytest
from gpu.training import Net, SaveAfter, assert_same, fit, strategy
from torch import nn

pytestmark = pytest.mark.gpu


class Recurrent(Net):
    def __init__(self):
        super().__init__(norm=False)
        self.rnn = nn.RNN(1, 4, num_layers=2, dropout=0.5, batch_first=True)

    def forward(self, features):
        return self.net(self.rnn(features[..., None])[0].sum(dim=-1))


@pytest.mark.parametrize(("name", "passes"), [("fedavg", 1), ("dfedsam", 2)])
def test_dropout_runs_between_the_kernels_and_resumes_exactly(name, passes, tmp_path):
    path = tmp_path / "run.ckpt"
    with mock.patch.object(nn.functional, "dropout", wraps=nn.functional.dropout) as dropout:
        whole = fit(strategy(name), module=Recurrent, callbacks=[SaveAfter(path)])
        fit("auto", module=Recurrent)  # has torch's own kernels again
    assert sum(call.args[1] == 0.5 for call in dropout.call_args_list) == 16 * passes
    assert_same(fit(strategy(name), module=Recurrent, resume=path), whole, tolerance=0)
