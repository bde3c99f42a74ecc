"""The emulation detects the mistakes that CUDA and NCCL reject."""

import pytest
import torch
from gpu.emulation import nccl
from gpu.processes import run_emulated

pytestmark = pytest.mark.gpu

SEND, REPLY = ("send", 0, (0, 1)), ("send", 0, (1, 0))
MISTAKES = {
    "CPU operand": ("same device", lambda x: x + x.cpu()),
    "operand on another GPU": ("same device", lambda x: x + x.to("cuda:1")),
    "NumPy conversion": ("numpy", lambda x: x.numpy()),
    "CPU generator": ("generator", lambda x: x.normal_(generator=torch.Generator())),
    "integer matmul": ("not implemented", lambda x: x.long() @ x.long()),
    "read before synchronization": ("NaN", lambda x: int(x.to("cpu", non_blocking=True)[0].item())),
    "CPU tensor in a collective": ("NCCL", lambda x: nccl.check(x.cpu())),
    "int16 in a collective": ("NCCL", lambda x: nccl.check(x.short())),
    "both ranks send first": ("deadlock", lambda x: nccl.replay([[[SEND], [REPLY]], [[REPLY], [SEND]]])),
}


def assert_detected(name):
    message, mistake = MISTAKES[name]
    with pytest.raises(Exception, match=message):
        mistake(torch.ones(3, device="cuda:0"))


@pytest.mark.parametrize("name", MISTAKES)
def test_mistake_is_detected(name):
    run_emulated(assert_detected, name)
