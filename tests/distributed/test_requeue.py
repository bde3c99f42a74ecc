"""A kill at any point of the save before a SLURM requeue: the restart resumes from the newest complete checkpoint."""

import os
import shutil
import signal
from pathlib import Path
from unittest import mock

import pytest
from lightning.pytorch import Callback
from lightning.pytorch.plugins.environments import SLURMEnvironment
from site_runs import Net, error_of, named, run_sites, trainer_of, training_loader, weights_of

from lightning_fed.federation.checkpoints.durable_files import StagedFile

pytestmark = pytest.mark.integration
EPOCHS = 3
JOB = {"SLURM_JOB_ID": "7", "SLURM_JOB_NAME": "train", "SLURM_NTASKS": "1"}


class Requeues(Callback):
    """Gets the requeue signal at the end of some rounds, and notes the round in which training starts."""

    def __init__(self, rounds):
        self.rounds, self.start = rounds, None

    def on_train_start(self, trainer, module):
        self.start = trainer.strategy.round

    def on_train_batch_start(self, trainer, *args):
        if trainer.current_epoch in self.rounds and trainer.is_last_batch:
            trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)


def fit(root, requeues=(), ckpt_path=None, site=None):
    """The weights, and the round in which training started."""
    strategy = named("gossip", **({"num_clients": 2} if site is None else {"data": "own"}), optimizer_state="keep")
    module, job = Net(momentum=0.5), Requeues(requeues)
    trainer = trainer_of(strategy, EPOCHS, [job], default_root_dir=root)
    with (
        mock.patch.dict(os.environ, JOB),
        mock.patch("lightning.pytorch.trainer.connectors.signal_connector.call", return_value=0),  # scontrol
    ):
        assert SLURMEnvironment.detect()
        trainer.fit(module, training_loader(site or 0), ckpt_path=ckpt_path)
    return weights_of(module), job.start


def fit_with_snapshots(root, site=None):
    """Save twice, and copy the folder before and after each rename: the copies are what a kill there would leave."""
    snapshots, commit = [], StagedFile.commit

    def snapshot():
        snapshots.append(Path(shutil.copytree(root, f"{root}-{len(snapshots)}")))

    def commit_between_snapshots(file):
        snapshot()
        commit(file)
        snapshot()

    with mock.patch.object(StagedFile, "commit", commit_between_snapshots):
        return fit(root, (0, 1), site=site)[0], snapshots


def numbers(root):
    return sorted(int(path.stem.removeprefix("hpc_ckpt_")) for path in root.glob("*.ckpt"))


def test_a_kill_at_any_point_of_the_first_two_saves(tmp_path):
    whole, snapshots = fit_with_snapshots(tmp_path / "job")
    assert [len(numbers(root)) for root in snapshots] == [0] * 9 + [1] * 10 + [2]
    for index, root in enumerate(snapshots):
        saved = len(numbers(root))
        if index == 8:
            with pytest.raises(ValueError, match="no HPC checkpoint was found"):
                fit(root, ckpt_path="hpc")
        assert fit(root, (2,), "hpc" if saved and index % 2 else None) == (whole, saved)
        assert numbers(root) == [*range(1, saved + 2)]
        assert len([*root.iterdir()]) == 2 * (saved + 1)  # the partial files are gone


@pytest.mark.filterwarnings("ignore:Skipping the checkpoint")
def test_a_damaged_requeue_checkpoint_is_not_skipped(tmp_path):
    fit(tmp_path, (0,))
    next(tmp_path.glob("*/algorithm.pt")).unlink()
    with pytest.raises(ValueError, match=r"hpc_ckpt_1.ckpt' is damaged"):
        fit(tmp_path)


def restarts_on_own_disks(site):
    whole, snapshots = fit_with_snapshots(Path("job").absolute(), site)
    # Site 1 is killed before it commits the first or the second checkpoint, which site 0 has committed.
    first, second = snapshots[9 - site], snapshots[19 - site]
    results = {"error": error_of(fit, first, ckpt_path="hpc", site=site)}
    results["first"] = fit(first, (1,), site=site), numbers(first)
    results["hpc"] = fit(second, ckpt_path="hpc", site=site)
    results["second"] = fit(second, (1,), site=site), numbers(second)
    results["third"] = fit(second, site=site)
    results["lost"] = error_of(fit, "empty" if site else "job", site=site)
    return whole, results


def test_own_disks_resume_from_the_newest_that_all_have(tmp_path):
    for site, (whole, results) in enumerate(run_sites((1, 1), tmp_path, restarts_on_own_disks)):
        assert "no HPC checkpoint was found at site 1" in results["error"]
        assert results["first"] == ((whole, 0), [2] if site else [1, 2])
        assert results["hpc"] == (whole, 1)
        assert results["second"] == ((whole, 1), [1, 3] if site else [1, 2, 3])
        assert results["third"] == (whole, 2)
        assert "No checkpoint is complete on all disks" in results["lost"]


def restarts_with_several_in_common(site):
    root = Path("job").absolute()
    whole = fit(root, (0, 1, 2), site=site)[0]
    if site == 1:
        (root / "hpc_ckpt_3.ckpt").rename(root / "hpc_ckpt_3.ckpt.writing")
    return whole, fit(root, site=site)


def test_own_disks_go_back_no_further_than_they_must(tmp_path):
    for whole, resumed in run_sites((1, 1), tmp_path, restarts_with_several_in_common):
        assert resumed == (whole, 2)


def restarts_on_one_disk(site, root):
    whole = fit(root, (0, 1), site=site)[0]
    if site == 0:
        (root / "hpc_ckpt_2.ckpt").rename(root / "hpc_ckpt_2.ckpt.writing")
    fit(root / "elsewhere", site=site)  # the other rank waits for the rename
    return whole, fit(root, (2,), site=site)


def test_ranks_on_one_disk_ignore_an_uncommitted_save(tmp_path):
    root = tmp_path / "job"
    assert all(resumed == (whole, 1) for whole, resumed in run_sites((1, 1), tmp_path, restarts_on_one_disk, root))
    assert numbers(root) == [1, 2] and len([*root.glob("hpc_ckpt_*")]) == 4
