"""What each format and release has stored opens and resumes; unreadable and newer files are reported and kept."""

import json
import lzma
import re
import shutil
from pathlib import Path
from unittest.mock import patch

import networkx as nx
import pytest
import torch
import yaml
from ranks import run_ranks
from stored_commands import compare, fit_table, predictions
from stored_runs import (
    ARCHIVED,
    CHECKPOINT,
    OF_ALL_FORMATS,
    RUNS,
    WITHOUT_CLIENT_MODELS,
    Model,
    archive_of,
    fit,
    fit_sites,
    four_clients_are_many,
    stored_clients,
    unpack,
)

from lightning_fed import (
    GossipStrategy,
    UserLevelPrivacy,
    client_models,
    export_client,
    load_fedins,
    newest_complete_checkpoint,
)
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.cli import main
from lightning_fed.compat.storage import FORMAT, FORMAT_KEY, NewerFormatError
from lightning_fed.compat.storage.random_graphs import redrawn
from lightning_fed.compression import TopK
from lightning_fed.configuration.federated_cli import ReadyToFit
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.checkpoints.manifest import begin_change, hash_of, tidy
from lightning_fed.federation.checkpoints.saving import remove_checkpoint
from lightning_fed.federation.checkpoints.settings import plain, require_equal
from lightning_fed.hub.roster import read_roster
from lightning_fed.modules import DiffusionTraining, FDistill, TabularModel
from lightning_fed.modules.diffusion import load_denoiser
from lightning_fed.report import write_report
from lightning_fed.topology import ErdosRenyi, Topology

FORMATS = range(1, FORMAT + 1)
OF_RELEASES = [(release, name) for release, names in ARCHIVED.items() for name in names]
SHARDED = [(release, name) for release, name in OF_RELEASES if name.startswith("sharded")]
SITES = [(release, name) for release, name in OF_RELEASES if RUNS[name].sites]
ON_ONE_RANK = [(version, name) for version in FORMATS for name in OF_ALL_FORMATS]
ON_ONE_RANK += [run for run in OF_RELEASES if run not in SHARDED + SITES]
# Wrong in the release: asynchronous clients restarted from other BatchNorm statistics than the server had sent them.
CORRECTED = {("71a68c7", "fedbuff"): ("norm.running_mean", "norm.running_var")}
NEWER = f"has format {FORMAT + 1}, which is newer .*formats 1 to {FORMAT}"
TABLE = f"logs/goods/version_0/{CHECKPOINT}"


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Unpacks an archive, and makes the folder of one of its runs the working directory."""

    def enter(version, name):
        unpack(version, tmp_path / str(version))
        monkeypatch.chdir(tmp_path / str(version) / name)
        return Path.cwd()

    return enter


def assert_resumed(outcome, batches, corrected=()):
    expected = torch.load("expected.pt")
    assert 0 < batches < expected["batches"]
    for name, value in expected["outcome"].items():
        if name in corrected:
            continue
        got, wanted = (torch.tensor(each, dtype=torch.float64) for each in (outcome[name], value))
        torch.testing.assert_close(got, wanted, rtol=0, atol=2e-5, msg=lambda text, name=name: f"{name}: {text}")


def contents(folder):
    files = [path for path in Path(folder).rglob("[!.]*") if path.is_file()]
    return {path.relative_to(folder): path.read_bytes() for path in files}


@pytest.mark.parametrize(("version", "name"), ON_ONE_RANK)
@pytest.mark.filterwarnings("ignore:The reported epsilon does not hold")
def test_resumes_to_the_uninterrupted_result(version, name, enter):
    folder = enter(version, name)
    if RUNS[name].strategy and name != "plugin":
        assert newest_complete_checkpoint("checkpoints").samefile(CHECKPOINT)
    # In format 1 the default `eta` was the fraction that TopK keeps, here 1 of 35 parameters.
    changes = {"eta": 1 / 35} if (version, name) == (1, "fed_econtrol") else {}
    assert_resumed(*fit(name, folder, CHECKPOINT, **changes), CORRECTED.get((version, name), ()))


def resume_all(folders):
    return [fit(folder.name, folder, CHECKPOINT, ranks=2) for folder in folders]


@pytest.mark.integration
def test_resumes_on_two_ranks(enter, monkeypatch):
    names = ("choco_two_ranks", "fedavg_two_ranks", "modest", "private_schedule")
    runs = [run for run in ON_ONE_RANK if run[1] in names] + SHARDED
    folders = [enter(*run) for run in runs]
    for folder, result in zip(folders, run_ranks(2, resume_all, folders)[0], strict=True):
        monkeypatch.chdir(folder)
        assert_resumed(*result)


@pytest.mark.integration
@pytest.mark.parametrize(("release", "name"), [run for run in SITES if run[1] != "ledger"])
def test_sites_resume_from_their_own_folders(release, name, enter):
    assert_resumed(*fit_sites(name, enter(release, name), CHECKPOINT))


@pytest.mark.integration
def test_sites_count_the_steps_that_only_their_stored_ledgers_have(enter):
    outcome, _ = fit_sites("ledger", enter("ffbceafd", "ledger"), CHECKPOINT)
    uninterrupted = torch.load("expected.pt")["outcome"]
    assert outcome["0/round"] == uninterrupted["0/round"]
    assert all(now > before for now, before in zip(outcome["0/client epsilons"], uninterrupted["0/client epsilons"]))


def test_a_stored_roster_names_its_sites(enter):
    roster = read_roster(enter("ffbceafd", "hub") / "roster.yaml")
    assert [site.name for site in roster.sites] == ["north", "south"]


@pytest.mark.parametrize("version", [*ARCHIVED, *FORMATS])
def test_no_private_key_is_stored(version):
    assert b"PRIVATE KEY" not in lzma.decompress(archive_of(version).read_bytes())


def remove_directories():
    (directory,) = Path("checkpoints").glob("*.federation-*")
    shutil.rmtree(directory)


def test_a_file_of_clients_without_state_resumes_alone(enter):
    folder = enter("ffbceafd", "stateless")
    remove_directories()
    assert_resumed(*fit("stateless", folder, CHECKPOINT))


@pytest.mark.parametrize("version", ["71a68c7", 3, FORMAT])
def test_clients_restart_without_their_directory(version, enter):
    folder = enter(version, "choco")
    remove_directories()
    with pytest.warns(UserWarning, match="all clients at the global model"):
        outcome, batches = fit("choco", folder, CHECKPOINT, on_missing_state="restart")
    assert 0 < batches < torch.load("expected.pt")["batches"] and outcome["round"] > 0


def test_a_table_model_predicts_and_its_run_is_found(enter):
    enter("ffbceafd", "table")
    expected = torch.load("expected.pt")
    assert predictions(TabularModel.load_from_checkpoint(TABLE)) == pytest.approx(expected["saved"], abs=2e-5)
    module = fit_table(3, "--ckpt_path=last")
    assert Path(module.trainer.ckpt_path).samefile(TABLE)
    assert predictions(module) == pytest.approx(expected["finished"], abs=2e-5)


@pytest.mark.parametrize(
    ("release", "name"), [run for run in OF_RELEASES if run[1] not in (*OF_ALL_FORMATS, *WITHOUT_CLIENT_MODELS)]
)
def test_client_models_are_those_that_the_release_read(release, name, enter):
    found = stored_clients(enter(release, name))
    assert sum(map(len, found.values())) >= 2
    torch.testing.assert_close(found, torch.load("expected.pt")["clients"], rtol=0, atol=0)


@pytest.mark.parametrize(
    ("version", "name", "step"),
    [
        (1, "modest", 10),
        (1, "plugin", 10),
        (1, "unpartitioned", 26),
        ("4a2a8ab", "random_graph", 10),
        ("71a68c7", "random_graph", 10),
    ],
)
@pytest.mark.filterwarnings("ignore:Be aware that when using")
@pytest.mark.filterwarnings("ignore:a checkpoint within a round")
@pytest.mark.filterwarnings("ignore:the checkpoint .* is damaged")
def test_a_migrated_run_saves_and_resumes_again(version, name, step, enter):
    folder = enter(version, name)
    _, first = fit(name, folder, CHECKPOINT, step=step)
    outcome, second = fit(name, folder, CHECKPOINT)
    assert second < first
    assert_resumed(outcome, second)


def test_an_earlier_random_graph_reaches_a_custom_topology_that_creates_it_late():
    class Custom(Topology):
        def graph(self, num_clients, round=0):
            return ErdosRenyi(0.6, seed=1).graph(num_clients)

    with four_clients_are_many():
        earlier = redrawn(ErdosRenyi(0.6, seed=1), 4, pairwise=True).weights(4).tolist()
        assert redrawn(Custom(), 4, pairwise=True).weights(4).tolist() == earlier != Custom().weights(4).tolist()


def test_an_earlier_random_graph_does_not_reach_new_runs(enter):
    topology = ErdosRenyi(0.6, seed=1)
    with four_clients_are_many():
        assert nx.utils.graphs_equal(topology.graph(4), nx.fast_gnp_random_graph(4, 0.6, seed=1))
        topology.weights(4)  # fills its cache
    earlier, batches = fit("random_graph", enter("4a2a8ab", "random_graph"), CHECKPOINT, topology=topology)
    assert_resumed(earlier, batches)
    new, _ = fit("random_graph", enter("71a68c7", "random_graph"), topology=topology)
    assert_resumed(new, 1)
    assert new["last.bias"] != pytest.approx(earlier["last.bias"], abs=1e-4)
    with pytest.raises(ValueError, match="is not connected"):
        fit("sparse_random_graph", Path.cwd())


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("choco", {"topology": "complete"}),
        ("choco", {"compressor": TopK(0.5)}),
        ("fed_econtrol", {"compressor": TopK(0.5)}),
        ("privacy", {"cohort_size": 3}),
        ("privacy", {"privacy": None}),
        ("privacy", {"privacy": UserLevelPrivacy(clip=0.3, noise_multiplier=2.0, delta=1e-2)}),
        ("fedavg", {"own_parameters": "*bias"}),
        ("modest", {"num_aggregators": 1}),
    ],
)
def test_settings_of_format_1_are_still_compared(name, changes, enter):
    with pytest.raises(ValueError, match=f"has {next(iter(changes))}=.*but this run has"):
        fit(name, enter(1, name), CHECKPOINT, **changes)


def test_client_models_are_equal_in_all_formats(enter):
    for name, module in (("choco_two_ranks", None), ("unusual_module", Model(unusual=True))):
        first, *others = (dict(client_models(enter(version, name) / CHECKPOINT, module=module)) for version in FORMATS)
        assert len(first) == 4
        for other in others:
            torch.testing.assert_close(first, other)
    with pytest.raises(ValueError, match="pass the module"):
        client_models(enter(1, "unusual_module") / CHECKPOINT)


def test_checkpoints_of_several_formats_are_ordered_by_progress(enter):
    later = enter(1, "rounds_per_epoch") / CHECKPOINT
    later = later.rename(later.with_name("later.ckpt"))
    shutil.copytree(enter(2, "fedavg") / "checkpoints", later.parent, dirs_exist_ok=True)
    assert newest_complete_checkpoint(later.parent) == later


@pytest.mark.parametrize("version", [*FORMATS, "71a68c7"])
def test_generators_sample_as_they_did(version, enter):
    for name, kind in (("diffusion", DiffusionTraining), ("distillation", FDistill)):
        enter(version, name)
        module = kind.load_from_checkpoint(CHECKPOINT)
        torch.testing.assert_close(module.sample(2, seed=1), torch.load("expected.pt")["samples"], rtol=0, atol=2e-3)
        assert load_denoiser(CHECKPOINT).parametrisation == "consistency"
    assert (module.rates.lr, module.gan.weight, module.hparams.discriminator["features"]) == (3e-4, 0.1, "fake")
    with pytest.raises(ValueError, match="one-step"):
        FDistill(CHECKPOINT)
    with pytest.raises(ValueError, match="parametrisation='consistency'"):
        DiffusionTraining.load_from_checkpoint(f"../diffusion/{CHECKPOINT}", parametrisation="edm")


def test_the_command_line_reads_migrated_hyperparameters(enter):
    enter(1, "distillation")
    model = "lightning_fed.modules.FDistill"
    config = {"model": {"class_path": model, "init_args": {"teacher": f"../diffusion/{CHECKPOINT}"}}}
    config |= {"data": {"class_path": "lightning_fed.data.DigitsDataModule"}, "ckpt_path": CHECKPOINT}
    cli = ReadyToFit([json.dumps(config)])
    assert (cli.model.rates.lr, cli.model.teacher.parametrisation) == (3e-4, "consistency")
    assert cli.config.fit.ckpt_path == CHECKPOINT


def make_newer(manifest=True, checkpoint=CHECKPOINT):
    torch.save({**torch.load(checkpoint), FORMAT_KEY: FORMAT + 1}, checkpoint)
    for path in Path().rglob("manifest.json") if manifest else ():
        text = json.dumps({FORMAT_KEY: FORMAT + 1}).encode()
        path.write_bytes(text + b"\n" + hash_of(text) + b"\n")
        begin_change(path.parent)


@pytest.mark.parametrize("newer", ["file and manifest", "file", "file without a directory"])
def test_a_newer_checkpoint_is_reported_and_untouched(newer, enter):
    folder = enter(FORMAT, "choco")
    make_newer("manifest" in newer)
    if "without" in newer:
        remove_directories()
    before = contents(folder)
    for use in (
        lambda: newest_complete_checkpoint("checkpoints"),
        lambda: client_models(CHECKPOINT),
        lambda: fit("choco", folder, CHECKPOINT),
        lambda: fit("choco", folder, "last"),
        lambda: fit("choco", folder),
        lambda: load_fedins(Model(), CHECKPOINT),
    ):
        with pytest.raises(ValueError, match=NEWER):
            use()
    with pytest.warns(UserWarning, match=NEWER):
        remove_checkpoint(Path(CHECKPOINT), DurableCheckpointIO())
    assert contents(folder) == before


def test_commands_report_a_newer_checkpoint_and_keep_it(enter, capsys):
    folder, current = enter("ffbceafd", "table"), f"../stopped/{CHECKPOINT}"
    make_newer(checkpoint=TABLE)
    shutil.copy(TABLE, "alone.ckpt")
    before = contents(folder)
    for command in (
        "report logs/goods",
        f"merge --checkpoints {TABLE} --out merged.ckpt",
        f"merge --checkpoints {current} alone.ckpt --out merged.ckpt",
        f"merge --checkpoints {current} --out alone.ckpt",
        "sample --checkpoint alone.ckpt --out grid.png",
    ):
        with pytest.raises(SystemExit) as stop:
            main(command.split())
        assert stop.value.code and re.search(NEWER, capsys.readouterr().err), command
    for use in (
        lambda: fit_table(3, "--ckpt_path=last"),
        lambda: fit_table(3, "--ckpt_path=alone.ckpt"),
        lambda: TabularModel.load_from_checkpoint("alone.ckpt"),
        lambda: export_client(current, 0, "alone.ckpt"),
    ):
        with pytest.raises(NewerFormatError, match=NEWER):
            use()
    assert contents(folder) == before


def test_a_newer_checkpoint_is_reported_without_a_federation(enter):
    enter(FORMAT, "diffusion")
    make_newer()
    for load in (load_denoiser, DiffusionTraining.load_from_checkpoint):
        with pytest.raises(NewerFormatError, match=NEWER):
            load(CHECKPOINT)
    folder = enter(FORMAT, "grokfast_ema")
    make_newer()
    with pytest.raises(NewerFormatError, match=NEWER):
        fit("grokfast_ema", folder, CHECKPOINT)


@pytest.mark.parametrize("file", ["last.ckpt", "manifest.json", "algorithm.pt"])
@pytest.mark.parametrize("version", [1, FORMAT])
@pytest.mark.filterwarnings("ignore:Skipping the checkpoint")
def test_a_damaged_checkpoint_is_reported_and_kept(version, file, enter):
    folder = enter(version, "choco")
    (path,) = folder.rglob(file)
    path.write_bytes(path.read_bytes()[:100])
    before = contents("checkpoints")
    with pytest.raises(ValueError, match=f"is damaged .*{file}"):
        newest_complete_checkpoint("checkpoints")
    with pytest.warns(UserWarning, match="was moved to"):
        fit("choco", folder)
    (kept,) = folder.glob("checkpoints/damaged-*")
    assert contents(kept) == before
    assert newest_complete_checkpoint("checkpoints").samefile(CHECKPOINT)


def test_cleanup_keeps_a_directory_with_an_unreadable_manifest(enter):
    (manifest,) = enter(FORMAT, "choco").rglob("manifest.json")
    manifest.write_text("unreadable")
    begin_change(manifest.parent)
    before = contents("checkpoints")
    tidy(Path("checkpoints"))
    assert contents("checkpoints") == before


@pytest.mark.parametrize("version", FORMATS[1:])
def test_an_added_strategy_argument_must_have_its_default(version, enter, monkeypatch):
    class Base(GossipStrategy):
        def __init__(self, *, inherited=None, internal=False, **settings):
            super().__init__(**settings)

    class Later(Base):
        def __init__(self, *, added=(1, 2), **settings):
            super().__init__(internal=True, optimizer_state="keep", **settings)

    Later.__name__ = "GossipStrategy"
    monkeypatch.setattr(RUNS["accumulation"], "strategy", Later)
    folder = enter(version, "accumulation")
    for name in ("added", "inherited"):
        with pytest.raises(ValueError, match=f"has {name}=.*but this run has 3"):
            fit("accumulation", folder, CHECKPOINT, **{name: 3})
    assert_resumed(*fit("accumulation", folder, CHECKPOINT, added=[1, 2], inherited=None))


def test_a_new_argument_with_a_default_keeps_checkpoints_valid():
    class Rule:
        def __init__(self, inner=None, added="a"):
            self.inner, self.added = inner, added

    saved = {"rules": ["Rule(inner=[1, 2])", "Rule(inner=Rule(inner=None))"]}
    require_equal(saved, {"rules": plain([Rule([1, 2]), Rule(Rule())]), "added": 1}, "last.ckpt")
    for rules in ([Rule([1, 3]), Rule(Rule())], [Rule([1, 2]), Rule(Rule(added="c"))], [Rule([1, 2])]):
        with pytest.raises(ValueError, match="has rules="):
            require_equal(saved, {"rules": plain(rules)}, "last.ckpt")


@pytest.mark.parametrize("version", [*FORMATS[1:], "71a68c7", "ffbceafd"])
@pytest.mark.filterwarnings("ignore:The stored runs of")
def test_a_comparison_is_not_repeated_after_arguments_were_added(version, enter):
    (path,) = enter(version, "comparison").rglob("config.yaml")
    config, table = yaml.safe_load(path.read_text()), Path("out/table.md").read_text()
    del config["trainer"]["strategy"]["init_args"]["mu"], config["model"]["init_args"]["momentum"]
    path.write_text(yaml.safe_dump(config))
    assert write_report("out").exists()
    with patch("lightning_fed.comparison.workers.Worker.run", side_effect=AssertionError("ran again")):
        compare(overwrite=True)
    assert Path("out/table.md").read_text() == table
    with pytest.raises(ValueError, match="other settings"):
        compare(variants={"FedAvg": {"trainer.strategy.init_args.mu": 0.1}})


def test_a_comparison_of_format_3_is_outdated_if_it_chose_to_reset_the_optimizers(enter):
    (path,) = enter("ffbceafd", "comparison").rglob("config.yaml")
    config = yaml.safe_load(path.read_text())
    config["trainer"]["strategy"]["init_args"]["optimizer_state"] = "reset"
    path.write_text(yaml.safe_dump(config))
    with pytest.raises(ValueError, match="other settings"):
        compare()


@pytest.mark.parametrize(
    ("file", "problem"),
    [("format.json", NEWER), ("FedAvg/seed=0/format.json", NEWER), ("FedAvg/seed=0/config.yaml", "is damaged")],
)
def test_an_unreadable_comparison_is_not_overwritten(file, problem, enter):
    enter(FORMAT, "comparison")
    Path("out", file).write_text(json.dumps({FORMAT_KEY: FORMAT + 1}) if problem == NEWER else "{")
    before = contents("out")
    with pytest.raises(ValueError, match=problem):
        compare(overwrite=True, budget={"rounds": 1})
    assert contents("out") == before


def test_the_summary_of_a_run_is_versioned(tmp_path):
    summary, path = FederationSummary("run", 1, [8]), tmp_path / "federation.json"
    path.write_text(json.dumps(vars(summary)))
    assert FederationSummary.read(path) == summary
    summary.write(tmp_path)
    assert json.loads(path.read_text())[FORMAT_KEY] == FORMAT and FederationSummary.read(path) == summary
    path.write_text(json.dumps({FORMAT_KEY: FORMAT + 1}))
    with pytest.warns(UserWarning, match=NEWER):
        summary.write(tmp_path)
    with pytest.raises(NewerFormatError):
        FederationSummary.read(path)
