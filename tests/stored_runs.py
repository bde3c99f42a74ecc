"""Small runs that each storage format and release has saved, and the script that records them in ``tests/stored/``.

To record a format, or a release in ``ARCHIVED``, run this file with the release that writes it::

    git archive RELEASE lightning_fed | tar -x -C TREE
    PYTHONPATH=TREE python tests/stored_runs.py FORMAT_OR_RELEASE [NAME ...]

Format 1 is commit 9fc7b35, and format 2 is commit 4a2a8ab. Formats 3 and 4 were recorded before their releases; 71a68c7
and ffbceafd both write format 3. Each run stores one checkpoint from the middle of training and the outcome of the
uninterrupted run. With names, only these runs are recorded and the rest of the archive is kept.
"""

import multiprocessing
import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from ranks import run_ranks
from stored_commands import compare, fit_table, predictions, write_table
from stored_problems import (
    AdamModel,
    CountingModel,
    HeadFirstModel,
    Model,
    PlainSGDModel,
    ScheduledModel,
    StatefulModel,
    Stream,
    client_loaders,
    images,
    loader_of,
    named_clients,
    points,
    two_unequal_clients,
    unpartitioned,
)
from torch.utils.data import DataLoader

import lightning_fed as fed
from lightning_fed import callbacks, modules
from lightning_fed.compression import LowRank, TopK
from lightning_fed.topology import ErdosRenyi

ARCHIVES = Path(__file__).resolve().with_name("stored")
CHECKPOINT = "checkpoints/last.ckpt"
IS_FORMAT_1 = not hasattr(fed, "ChocoStrategy")


class WrappingIO(TorchCheckpointIO):
    """Writes files that only it can read."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint({"wrapped": checkpoint}, path)

    def load_checkpoint(self, path, map_location=None, weights_only=None):
        return torch.load(path, weights_only=True)["wrapped"]


class Batches(Callback):
    """Counts minibatches and, without a federation, seeds them: Lightning does not save random generators."""

    seen = 0

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.seen += 1
        if not isinstance(trainer.strategy, fed.FederatedStrategy):
            torch.manual_seed(trainer.global_step)


@dataclass
class Run:
    """Four epochs, saved after ``step`` or, if that is None, after the third epoch.

    ``sites`` are the ranks of each site; ``data`` then takes the site's number. With ``hub``, they connect through one.
    A run with ``stops`` is saved after ``max_steps`` has ended it at ``step``.
    """

    strategy: Callable | None = None
    step: int | None = 7
    module: Callable = Model
    data: Callable = points
    trainer: Callable = dict
    ranks: int = 1
    sites: tuple[int, ...] = ()
    clients: int = 4
    context: Callable = nullcontext
    hub: bool = False
    stops: bool = False


def gossip(name, method, **settings):
    if method != "choco":
        settings |= {"local_steps": 1, "rounds_per_epoch": "pass"}
    if IS_FORMAT_1:
        return partial(fed.GossipStrategy, method=method, **settings)
    return partial(getattr(fed, name), **settings)


def later(name, **settings):
    """A strategy that is looked up when it is used, because earlier releases lack it."""
    return lambda **changes: getattr(fed, name)(**settings | changes)


def dp_sgd(**settings):
    privacy = fed.SampleLevelPrivacy(clip=1.0, noise_multiplier=1.5, delta=1e-2, secret_seed=1)
    return fed.FedAvgStrategy(cohort_size=3, sample_privacy=privacy, **settings)


def target_epsilon(**settings):
    privacy = fed.SampleLevelPrivacy(clip=1.0, target_epsilon=5.0, delta=1e-2, secret_seed=1)
    return fed.FedAvgStrategy(sample_privacy=privacy, **settings)


def private_site(**settings):
    privacy = fed.SampleLevelPrivacy(clip=1.0, noise_multiplier=1.5, delta=1e-2)
    return fed.FedAvgStrategy(sample_privacy=privacy, **settings)


def fedadam(**settings):
    return fed.FedAvgStrategy(cohort_size=3, server_optimizer=partial(fed.FedAdam, lr=0.05), **settings)


def adaptive_clipping(**settings):
    options = {"sampling": "poisson", "adaptive_clipping": fed.AdaptiveClipping()}
    privacy = fed.UserLevelPrivacy(clip=0.3, noise_multiplier=0.5, delta=1e-2, secret_seed=1, **options)
    return fed.FedAvgStrategy(cohort_size=3, weighting="uniform", privacy=privacy, **settings)


def centered_clipping(**settings):
    return fed.FedAvgStrategy(weighting="uniform", robust=fed.CenteredClipping(), **settings)


def random_graph(seed, **settings):
    return KEEPING(**{"topology": ErdosRenyi(0.6, seed)} | settings)


def four_clients_are_many():
    """Lowers the size above which 71a68c7 draws another random graph than earlier releases, from 30,000 clients."""
    return patch.object(sys.modules[ErdosRenyi.__module__], "PAIRWISE_CLIENTS", 3, create=True)


def modest(**settings):
    """Slow links and an aggregator that does not wait for everyone, so that the result depends on the timing."""
    clock = fed.VirtualClock(seconds_per_step=fed.LogNormal(0.1, 0.7), bandwidth=fed.LogNormal(500.0, 1.0))
    rules = {"sample_size": 3, "num_aggregators": 2, "success_fraction": 0.6}
    return fed.MoDeSTStrategy(clock=clock, **rules | settings)


def with_plugin(**settings):
    strategy = KEEPING(**settings)
    strategy.checkpoint_io = WrappingIO()  # the release of format 1 did not accept it in the Trainer's `plugins`
    return strategy


def gradient_callbacks(**grokfast):
    return {"callbacks": [callbacks.SharpnessAware(0.05), callbacks.Grokfast(lamb=0.5, **grokfast)]}


def diffusion():
    network = {"_class_name": "UNet2DModel", "sample_size": 4, "in_channels": 1, "out_channels": 1}
    network |= {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [2]}
    network |= {"layers_per_block": 1, "norm_num_groups": 1, "add_attention": False}
    time = {"time_embedding" if IS_FORMAT_1 else "parametrisation": "consistency"}
    return modules.DiffusionTraining(network, sampling_steps=2, lr=1e-4, **time)


def distillation():
    flat = {"lr": 3e-4, "gan_weight": 0.1, "ratio_bins": 3, "features": "fake"}
    grouped = {"optimizers": {"lr": 3e-4}, "gan": {"weight": 0.1}, "ratio": {"bins": 3}}
    settings = flat if IS_FORMAT_1 else {**grouped, "discriminator": {"features": "fake"}}
    return modules.FDistill(f"../diffusion/{CHECKPOINT}", student_every=2, **settings)


SHUFFLED = partial(points, shuffle=True)
PRIVACY = fed.UserLevelPrivacy(clip=0.3, noise_multiplier=0.5, delta=1e-2, secret_seed=1)
SERVER = partial(torch.optim.SGD, lr=1.0, momentum=0.5)
KEEPING = partial(fed.GossipStrategy, optimizer_state="keep")
FED_ECONTROL = fed.EControlStrategy if IS_FORMAT_1 else fed.FedEControlStrategy
RUNS = {
    "fedavg": Run(partial(fed.FedAvgStrategy, cohort_size=2, server_optimizer=SERVER), step=None),
    "rounds_per_epoch": Run(partial(fed.FedAvgStrategy, cohort_size=3, rounds_per_epoch=3), step=22),
    "unpartitioned": Run(partial(fed.FedAvgStrategy, cohort_size=2, rounds_per_epoch=3), step=19, data=unpartitioned),
    "privacy": Run(
        partial(fed.FedAvgStrategy, cohort_size=2, weighting="uniform", privacy=PRIVACY), module=partial(Model, False)
    ),
    "dfedsam": Run(partial(fed.DFedSAMStrategy, optimizer_state="keep"), module=AdamModel, data=SHUFFLED),
    "unusual_module": Run(partial(KEEPING, max_update_norm=0.05), module=partial(Model, unusual=True)),
    "accumulation": Run(KEEPING, step=5, trainer=partial(dict, accumulate_grad_batches=2)),
    "monitor": Run(KEEPING, trainer=lambda: {"callbacks": [callbacks.FederationMonitor()]}),
    "plugin": Run(with_plugin),
    "choco": Run(gossip("ChocoStrategy", "choco", compressor=TopK(0.4))),
    "dsgt": Run(gossip("DSGTStrategy", "tracking"), module=PlainSGDModel),
    "beer": Run(gossip("BEERStrategy", "beer", compressor=TopK(0.4)), module=PlainSGDModel),
    "cdproxsgt": Run(gossip("CDProxSGTStrategy", "tracking", compressor=TopK(0.4)), module=PlainSGDModel),
    "econtrol": Run(partial(fed.EControlStrategy, compressor=LowRank(1)), data=SHUFFLED),
    "fed_econtrol": Run(partial(FED_ECONTROL, local_steps=3, rounds_per_epoch=1, server_optimizer=SERVER)),
    "modest": Run(modest),
    "grokfast_gossip": Run(KEEPING, trainer=partial(gradient_callbacks, filter="ma", window=3)),
    "grokfast_ma": Run(step=None, trainer=partial(gradient_callbacks, filter="ma", window=5)),
    "grokfast_ema": Run(step=None, trainer=gradient_callbacks),
    "diffusion": Run(step=None, module=diffusion, data=images),
    "distillation": Run(step=None, module=distillation, data=images),
    "choco_two_ranks": Run(gossip("ChocoStrategy", "choco", compressor=TopK(0.4)), data=SHUFFLED, ranks=2),
    "fedavg_two_ranks": Run(partial(fed.FedAvgStrategy, cohort_size=3), module=partial(Model, False), ranks=2),
}
OF_ALL_FORMATS = [*RUNS]

SHARDED = {"ranks_per_client": 2, "shard_client": True, "optimizer_state": "keep"}
PERSONAL = {"own_parameters": "last.*", "float_buffers": "local", "optimizer_state": "keep"}
RUNS |= {
    "scaffold": Run(later("ScaffoldStrategy", cohort_size=3), module=PlainSGDModel, data=SHUFFLED),
    "personal": Run(partial(fed.FedAvgStrategy, cohort_size=3, **PERSONAL)),
    "ditto": Run(later("DittoStrategy", optimizer_state="keep"), step=16),
    "ifca": Run(later("IFCAStrategy", num_clusters=2)),
    "fedbuff": Run(later("FedBuffStrategy", buffer_size=2, clock=fed.VirtualClock(fed.LogNormal(0.1, 0.7)))),
    "module_state": Run(partial(fed.FedAvgStrategy, cohort_size=3), module=StatefulModel),
    "client_loaders": Run(fed.FedAvgStrategy, step=12, data=client_loaders),
    "stream": Run(partial(fed.FedAvgStrategy, local_steps=3), data=lambda: DataLoader(Stream(), 6)),
    "schedule": Run(later("ScaffoldStrategy"), step=12, module=ScheduledModel, data=client_loaders),
    "client_schedule": Run(partial(KEEPING, schedule_by="client_steps"), 12, ScheduledModel, client_loaders),
    "dp_sgd": Run(dp_sgd, module=partial(Model, False)),
    "adaptive_clipping": Run(adaptive_clipping, module=partial(Model, False)),
    "centered_clipping": Run(centered_clipping),
    "random_graph": Run(partial(random_graph, 1), context=four_clients_are_many),
    "sharded_fedavg": Run(
        partial(fed.FedAvgStrategy, server_optimizer=SERVER, **SHARDED), 5, partial(AdamModel, False), ranks=2
    ),
    "sharded_gossip": Run(partial(fed.GossipStrategy, **SHARDED), 5, partial(Model, False, True), ranks=2),
    "sites": Run(partial(fed.FedAvgStrategy, **PERSONAL), data=loader_of, sites=(1, 1)),
    "sites_of_two_ranks": Run(KEEPING, data=loader_of, sites=(2, 1)),
    "fault_tolerant_sites": Run(
        partial(fed.FedAvgStrategy, on_peer_loss="drop", ping_timeout=30.0, **PERSONAL),
        step=None,
        data=loader_of,
        sites=(1, 1),
    ),
}
ARCHIVED = {"71a68c7": [*RUNS]}  # the runs in each release's archive

# What 4a2a8ab could resume and 71a68c7 could not.
RESTORED = {
    "private_schedule": Run(
        partial(fed.FedAvgStrategy, weighting="uniform", privacy=PRIVACY),
        module=partial(ScheduledModel, False),
        data=two_unequal_clients,
        ranks=2,
        clients=2,
    ),
    # From this seed, 71a68c7 draws a disconnected graph.
    "sparse_random_graph": Run(partial(random_graph, 0), context=four_clients_are_many),
}
RUNS |= RESTORED
ARCHIVED["4a2a8ab"] = [*RESTORED, "random_graph"]

WITHOUT_NORM = partial(Model, False)
ADDED = {
    "stateless": Run(fedadam, step=None),
    "stopped": Run(KEEPING, data=SHUFFLED, stops=True),
    "numbers_in_a_dict": Run(KEEPING, module=CountingModel),
    "found_head": Run(later("FedPerStrategy", per_client={"a": {"lr_scale": 0.1}}), 12, HeadFirstModel, named_clients),
    "vectorized": Run(partial(fed.FedAvgStrategy, clients_per_step="auto"), module=WITHOUT_NORM),
    "heuristic": Run(partial(KEEPING, clients_per_step="heuristic"), module=WITHOUT_NORM),
    "target_epsilon": Run(target_epsilon, None, WITHOUT_NORM, trainer=partial(dict, accumulate_grad_batches=3)),
    "hub": Run(partial(fed.FedAvgStrategy, **PERSONAL), data=loader_of, sites=(1, 1), hub=True),
    "ledger": Run(private_site, None, WITHOUT_NORM, loader_of, sites=(1, 1)),
}
RUNS |= ADDED
ARCHIVED["ffbceafd"] = [*ADDED]
WITHOUT_CLIENT_MODELS = ("stateless", "target_epsilon", "ledger")  # saved between rounds
COMMANDS = {"1": [], "4a2a8ab": [], "ffbceafd": ["comparison", "table"]}  # only a comparison for the others


def fit(name, folder, ckpt_path=None, ranks=1, step=None, site=None, max_steps=-1, **changes):
    """Train in ``folder``, which becomes the working directory; returns the outcome and the number of batches."""
    os.chdir(folder)
    seed_everything(5, verbose=False)
    run, batches = RUNS[name], Batches()
    module, settings = run.module(), run.trainer()
    when = {"every_n_train_steps": step or run.step} if run.step else {"every_n_epochs": 3}
    saving = ModelCheckpoint(filename="last", enable_version_counter=False, **when)
    saving.dirpath = "checkpoints"  # the constructor would store an absolute path in the checkpoint
    settings["callbacks"] = [*settings.get("callbacks", []), batches, saving]
    settings |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    settings["max_steps"] = max_steps
    clients = {"num_clients": run.clients} if site is None else {"data": "own"}
    strategy = run.strategy(**clients, **changes) if run.strategy else "auto"
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=ranks, max_epochs=4, **settings)
    with run.context():
        trainer.fit(module, run.data() if site is None else run.data(site), ckpt_path=ckpt_path)
    if max_steps > 0:
        trainer.save_checkpoint(CHECKPOINT)
    outcome = {key: value.tolist() for key, value in module.state_dict().items()}
    if run.strategy:
        outcome |= {"round": strategy.round, "bytes": int(strategy.exchange.total_bytes)}
        outcome["seconds"] = float(strategy.clock.elapsed) if strategy.clock else 0.0
        outcome["epsilon"] = float(strategy.epsilon()) if getattr(strategy, "privacy", None) else 0.0
        if getattr(strategy, "sample_privacy", None):
            outcome["client epsilons"] = strategy.client_epsilons().tolist()
    return outcome, batches.seen


def fit_site(site, name, ckpt_path):
    return fit(name, ".", ckpt_path, site=site)


def through_hub(sizes, folder, *call):
    """As ``run_sites``, with new keys. Only the roster and the certificates are copied into the folder."""
    from hub_runs import run_hub_sites
    from hubs import running_hub

    with tempfile.TemporaryDirectory() as keys, running_hub(keys, dict(zip(("north", "south"), sizes))) as hub:
        for file in (hub.roster_path, *hub.folder.glob("*.crt")):
            shutil.copy(file, folder)
        return run_hub_sites(hub, folder, *call)


def fit_sites(name, folder, ckpt_path=None):
    """As ``fit``, with each site in a folder of its own; the outcome has the entries of all ranks."""
    from site_runs import run_sites  # earlier releases have no sites

    run = through_hub if RUNS[name].hub else run_sites
    outcomes, batches = zip(*run(RUNS[name].sites, folder, fit_site, name, ckpt_path))
    return {f"{rank}/{key}": value for rank, each in enumerate(outcomes) for key, value in each.items()}, batches[0]


def stored_clients(folder):
    """The client models of every checkpoint in a run's folder, by the checkpoint's path."""
    paths = sorted(folder.rglob("*.ckpt"))
    return {
        path.relative_to(folder).as_posix(): {
            client: {name: value.clone() for name, value in model.items()}
            for client, model in fed.client_models(path).items()
        }
        for path in paths
    }


def archive_of(version):
    return ARCHIVES / (f"{version}.tar.xz" if version in ARCHIVED else f"format_{version}.tar.xz")


def unpack(version, folder):
    with tarfile.open(archive_of(version)) as archive:
        archive.extractall(folder)


def record(name, folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    os.chdir(folder)
    if name == "comparison":
        compare()
    elif name == "table":
        record_table()
    else:
        record_fit(name, folder)
    for pattern in ("log.txt", "output", "*.png", "*.result"):
        for path in [*folder.rglob(pattern)]:
            path.unlink()


def record_table():
    write_table()
    finished = predictions(fit_table(3))
    shutil.rmtree("logs")
    torch.save({"finished": finished, "saved": predictions(fit_table(2))}, "expected.pt")


def record_fit(name, folder):
    run = RUNS[name]
    if run.sites:
        result = fit_sites(name, folder)
    else:
        result = run_ranks(2, fit, name, folder, None, 2, timeout=600)[0] if run.ranks == 2 else fit(name, folder)
    expected = dict(zip(("outcome", "batches"), result))
    if run.stops:
        fit(name, folder, max_steps=run.step)
    if name not in OF_ALL_FORMATS and name not in WITHOUT_CLIENT_MODELS:
        expected["clients"] = stored_clients(folder)
    if run.data is images:
        expected["samples"] = type(run.module()).load_from_checkpoint(CHECKPOINT).sample(2, seed=1)
    torch.save(expected, "expected.pt")


def anonymous(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def main(version, *names):
    print(f"recording {version} with {fed.__file__}")
    multiprocessing.set_forkserver_preload(["lightning_fed"])
    with tempfile.TemporaryDirectory() as root:
        if names and archive_of(version).exists():
            unpack(version, root)
        for name in names or [*ARCHIVED.get(version, OF_ALL_FORMATS), *COMMANDS.get(version, ["comparison"])]:
            record(name, Path(root, name))
        with tarfile.open(archive_of(version), "w:xz") as archive:
            archive.add(root, ".", filter=anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
