"""Only what is documented leaves a site: all packets of a run are recorded and searched for marked values."""

import ctypes
import fcntl
import multiprocessing
import socket
import struct
import threading

import pytest
import ranks
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from site_runs import Net, error_of, named, run_sites, trainer_of, training_loader, validation_loader, weights_of
from torchmetrics import CatMetric
from torchmetrics.classification import BinaryAUROC

pytestmark = pytest.mark.integration

# Exact in float32, and equal at all sites, so that their mean is the same number.
MARKS = {
    "shared parameter": 1001.625,
    "personalized parameter": 2002.375,
    "local buffer": 3003.125,
    "unsaved buffer": 4004.875,
    "attribute": 5005.625,
    "teacher": 6006.375,
    "score": 0.70703125,
    "metric state": 7007.125,
    "gathered": 8008.875,
}
COUNTER = 90090090091
ELASTIC = ("fedavg", "dfedsam", "modest")


class Marked(Net):
    def __init__(self):
        super().__init__()
        self.common = torch.nn.Parameter(torch.full((64,), MARKS["shared parameter"]))
        self.head.mark = torch.nn.Parameter(torch.full((8,), MARKS["personalized parameter"]))
        self.teacher = torch.nn.Parameter(torch.zeros(8), requires_grad=False)
        self.register_buffer("statistics", torch.full((8,), MARKS["local buffer"]))
        self.register_buffer("bank", torch.full((8,), MARKS["unsaved buffer"]), persistent=False)
        self.register_buffer("counter", torch.tensor(COUNTER))
        self.attribute, self.auroc, self.kept = 0.0, BinaryAUROC(), CatMetric()

    def training_step(self, batch, batch_idx):
        self.attribute = MARKS["attribute"]
        self.teacher.data.fill_(MARKS["teacher"])
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.auroc(torch.full((len(batch[1]),), MARKS["score"]), batch[1])
        self.kept(torch.full((8,), MARKS["metric state"]))
        self.log("val/auroc", self.auroc)

    def on_validation_epoch_end(self):
        gathered = self.all_gather(torch.full((8,), MARKS["gathered"]))
        self.log("val/size", float(len(self.kept.compute()) + len(gathered)))

    def on_train_epoch_end(self):
        self.body[0].bias.data.mul_(0.5)  # which all sites must take over


def train(site):
    unpickled, c10d = [], torch.distributed.distributed_c10d
    c10d._unpickler = lambda file: unpickled.append(file)
    heads = []
    for name, on_peer_loss in [("fedavg", "raise"), ("dfedsam", "raise"), *((name, "drop") for name in ELASTIC)]:
        module = Marked()
        if (name, on_peer_loss) == ("modest", "drop"):  # whose nodes cannot take over written weights
            module.on_train_epoch_end = lambda: None
        options = {"own_parameters": "head.*", "float_buffers": "local", "on_peer_loss": on_peer_loss}
        trainer = trainer_of(named(name, data="own", **options), 2, [ModelCheckpoint(f"{name} {on_peer_loss}")])
        trainer.fit(module, training_loader(site), validation_loader(site))
        own_head = trainer.strategy.bank.rows.matrix[0, trainer.strategy.bank.num_shared :][:18].tolist()
        heads.append((weights_of(module)["head.weight"], own_head))
    return heads, len(unpickled)


def record_run(folder):
    """In a network namespace of its own, whose loopback interface carries nothing but this run."""
    if ctypes.CDLL(None).unshare(0x40000000):
        return None
    with socket.socket() as control:
        fcntl.ioctl(control, 0x8914, struct.pack("16sH14x", b"lo", 0x41))  # up and running
    packets, is_over = [], threading.Event()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as capture:
        capture.setsockopt(socket.SOL_SOCKET, 33, 2**28)  # SO_RCVBUFFORCE
        capture.bind(("lo", 0))
        capture.settimeout(0.5)

        def listen():
            while error_of(lambda: packets.append(capture.recv(2**17))) == "" or not is_over.is_set():
                pass

        listener = threading.Thread(target=listen)
        listener.start()
        ranks.context.Process = multiprocessing.get_context("fork").Process  # the fork server is outside
        try:
            results = run_sites((1, 1), folder, train)
        finally:
            is_over.set()
            listener.join()
        _, dropped = struct.unpack("II", capture.getsockopt(263, 6, 8))  # PACKET_STATISTICS
    traffic = b"".join(packets)
    found = {name for name, mark in MARKS.items() if any(form in traffic for form in forms_of(mark))}
    has_counter = struct.pack("q", COUNTER) in traffic or str(COUNTER).encode() in traffic
    return results, found, has_counter, dropped


def forms_of(mark):
    """As text, and as part of a vector, also one that a mean of two has halved."""
    return [str(mark).encode(), *(struct.pack(kind, value) * 2 for kind in "fd" for value in (mark, mark / 2))]


def test_marked_values_stay_at_their_site(tmp_path):
    (recorded,) = ranks.run_ranks(1, record_run, tmp_path, timeout=300)
    if recorded is None:
        pytest.skip("recording packets needs the right to make a network namespace")
    sites, found, has_counter, dropped = recorded
    assert found == {"shared parameter"} and not has_counter and dropped == 0
    assert [unpickled for _, unpickled in sites] == [0, 0]
    for (head, own), (other, _) in zip(sites[0][0], sites[1][0]):
        assert head == own != other


class Payload:
    pass


def broadcast_objects(site):
    trainer = trainer_of(named("fedavg", data="own"), 1)
    trainer.fit(Net(), training_loader(site))
    plain = trainer.strategy.broadcast({"site": site, "tensor": torch.tensor([site])}, src=1)
    return plain["site"], plain["tensor"].tolist(), error_of(trainer.strategy.broadcast, Payload())


def test_broadcast_sends_plain_values_only(tmp_path):
    for site, tensor, error in run_sites((1, 1), tmp_path, broadcast_objects):
        assert (site, tensor) == (1, [1]) and "broadcast sends only tensors, paths and plain Python values" in error
