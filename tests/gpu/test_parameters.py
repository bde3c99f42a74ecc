"""Every registered strategy aligns parameters, and tolerates replaced storage and reused output buffers."""

import pytest
from gpu.training import BY_FAMILY, SaveAfter, assert_same, fit, strategy
from gpu_behavior import DemandingNet, OddNet, alignment_check

from lightning_fed.federation.clients.rows import Rows

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("name", BY_FAMILY)
def test_result_equals_that_of_plain_views(name, tmp_path, monkeypatch):
    callbacks = [SaveAfter(tmp_path / "run.ckpt"), alignment_check()]
    demanding = fit(strategy(name), module=DemandingNet, callbacks=callbacks)
    monkeypatch.setattr(Rows, "align", lambda rows: None)
    assert_same(demanding, fit(strategy(name), "cpu", OddNet))
