"""A teacher's schedule and its student's start and dropout, through checkpoints and exports."""

import diffusers
import pytest
import torch
from federations import silent_trainer
from small_distillations import equal, fit, images, teacher, weights

from lightning_fed.cli.sample import from_folder
from lightning_fed.modules.diffusion import DiffusionTraining, FDistill, load_denoiser
from lightning_fed.modules.diffusion.denoisers.denoiser import betas_of
from lightning_fed.modules.diffusion.denoisers.sampling import flow_sigmas

ZERO_SNR = {"rescale_betas_zero_snr": True, "prediction_type": "v_prediction"}


def saved(folder, scheduler, **network):
    diffusers.DDPMPipeline(teacher(**network).network, scheduler).save_pretrained(folder / "teacher")
    return str(folder / "teacher")


def assert_exports(module, folder):
    module.save_pretrained(folder)
    expected = module.sample(4, seed=1).clamp(-1, 1)
    assert (expected.abs() < 1).any()
    assert (from_folder(folder, 4, seed=1) - expected).abs().max() / 2 <= 1e-4


@pytest.mark.parametrize(
    ("settings", "steps"),
    [
        ({}, 1),
        ({"beta_schedule": "squaredcos_cap_v2"}, 1),
        ({"beta_schedule": "sigmoid"}, 3),
        ({"beta_schedule": "squaredcos_cap_v2", "num_train_timesteps": 4000}, 2),
        ({"trained_betas": [0.01, 0.1, 0.3, 0.5, 0.7], "num_train_timesteps": 5}, 2),
        (ZERO_SNR, 1),
        (ZERO_SNR, 2),
    ],
)
def test_beta_schedules(settings, steps, tmp_path):
    scheduler = diffusers.DDPMScheduler(**settings)
    source = saved(tmp_path, scheduler)
    module = FDistill(source, student=source, sampling_steps=steps)
    alphas = scheduler.alphas_cumprod.double()
    found = 1 / (1 + module.teacher.betas.sigmas() ** 2)
    torch.testing.assert_close(found[alphas > 0], alphas[alphas > 0], rtol=1e-5, atol=0)
    assert (found[alphas == 0] < 1e-7).all() and module.sigma_max <= 160
    start = module.teacher.sigma_max if settings is ZERO_SNR else min(14.6, module.teacher.sigma_max)
    assert module.denoiser.sigma_max == pytest.approx(start, rel=0.02)
    fit(module, images(8)).save_checkpoint(path := tmp_path / "student.ckpt")
    loaded = FDistill.load_from_checkpoint(path, weights_only=True)
    torch.testing.assert_close(loaded.sample(2, seed=0), module.sample(2, seed=0), rtol=0, atol=1e-4)
    assert_exports(loaded, tmp_path / "export")
    for student in (module, path, tmp_path / "export"):
        assert FDistill(source, student=student).denoiser.settings == module.denoiser.settings


def test_a_diffusion_model_exports_its_whole_schedule(tmp_path):
    source = saved(tmp_path, diffusers.DDPMScheduler(num_train_timesteps=300, **ZERO_SNR))
    module = DiffusionTraining(source, sampler="euler", sampling_steps=3)
    assert_exports(module, tmp_path / "export")
    assert load_denoiser(tmp_path / "export").betas == module.denoiser.betas


@pytest.mark.parametrize(("steps", "is_old"), [(1, True), (2, True), (2, False)])
def test_a_resumed_run_keeps_its_start_and_dropout(steps, is_old, tmp_path):
    source = saved(tmp_path, diffusers.DDPMScheduler(), dropout=0.2)
    settings = {"sampling_steps": steps, "student_every": 2}

    def run(epochs):
        torch.manual_seed(0)
        module = FDistill(source, student_sigma=load_denoiser(source).sigma_max if is_old else None, **settings)
        module._student_dropout = is_old
        return module, fit(module, images(8), max_epochs=epochs)

    (whole, _), (_, trainer) = run(2), run(1)
    trainer.save_checkpoint(path := tmp_path / "student.ckpt")
    if is_old:
        checkpoint = torch.load(path)
        del checkpoint["student_dropout"]
        checkpoint["hyper_parameters"]["student_sigma"] = None
        torch.save(checkpoint, path)
    assert FDistill.load_from_checkpoint(path).generator.settings == whole.generator.settings
    resumed = FDistill(source, **settings)
    silent_trainer("auto", max_epochs=2).fit(resumed, images(8), ckpt_path=path)
    assert equal(weights(resumed), weights(whole))
    assert torch.equal(resumed.sample(2, seed=0), whole.sample(2, seed=0))


def test_the_student_has_no_dropout_in_any_update():
    module, modes = FDistill(teacher(dropout=0.2)), []
    for layer in module.denoiser.modules():
        if isinstance(layer, torch.nn.Dropout):
            layer.register_forward_pre_hook(lambda layer, _: modes.append(layer.training))
    fit(module, images(8))
    assert set(modes) == {False}


@pytest.mark.parametrize(
    "settings",
    [
        {"shift_terminal": 0.1},
        {"use_karras_sigmas": True, "shift": 3.0},
        {"use_exponential_sigmas": True},
        {"use_dynamic_shifting": True, "time_shift_type": "linear", "base_shift": 0.7, "max_shift": 0.7},
    ],
)
def test_flow_schedules(settings, tmp_path):
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler(**settings)
    module = DiffusionTraining(saved(tmp_path, scheduler), sampler="euler")
    exported, student = module.to_pipeline().scheduler, FDistill(module).to_pipeline().scheduler
    for each, steps in ((scheduler, 4), (exported, 4), (student, 1)):
        each.set_timesteps(steps, mu=0.7)
    assert torch.equal(exported.sigmas, scheduler.sigmas) and student.sigmas.tolist() == pytest.approx([1, 0])
    sigmas = torch.tensor(flow_sigmas(module.denoiser, 4, (1, 8, 8)))
    torch.testing.assert_close(sigmas / (1 + sigmas), scheduler.sigmas)


def test_an_unknown_kind_of_betas_gives_a_warning():
    network = torch.nn.Identity()
    network.config = {"_betas": ["cosine", 0.001, 0.02]}
    with pytest.warns(UserWarning, match="unknown kind 'cosine'.*'table'"):
        betas_of(network)
