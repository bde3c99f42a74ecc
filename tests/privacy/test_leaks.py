"""Files, logs and repeated fits must not reveal more than the reported epsilon covers."""

import pytest
import torch
from federations import Classifier, FastClassifier, clients, samples, silent_trainer
from torch.utils.data import DataLoader

import lightning_fed as fed
from lightning_fed.callbacks import NeuralCollapseMonitor
from lightning_fed.federation.checkpoints.client_models import ClientModels

SETTINGS = {"clip": 1.0, "noise_multiplier": 1.0, "delta": 1e-3}
DATA = samples(16)


def private(max_epsilon=None, **options):
    privacy = fed.SampleLevelPrivacy(**SETTINGS, max_epsilon=max_epsilon)
    return fed.FedAvgStrategy(num_clients=2, sample_privacy=privacy, **options)


def test_a_layer_in_a_checkpoint_does_not_refer_to_the_training_module(tmp_path):
    class Pickling(FastClassifier):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["layer"] = self.net[0]  # as save_hyperparameters does with a network

        def on_train_epoch_end(self):
            self.trainer.save_checkpoint(tmp_path / "model.ckpt", weights_only=True)
            hooks.append(len(self.net[0]._forward_hooks))

    hooks = []
    silent_trainer(private(), max_epochs=2).fit(Pickling(norm=False), DataLoader(DATA, 4))
    assert not torch.load(tmp_path / "model.ckpt", weights_only=False)["layer"]._forward_hooks
    assert hooks == [0, 0]


def test_a_module_keeps_what_it_has_spent_in_a_new_trainer():
    strategy, module, spent = private(), FastClassifier(norm=False), []
    for trained, epochs in (module, 1), (module, 1), (FastClassifier(norm=False), 2):
        silent_trainer(strategy, max_epochs=epochs).fit(trained, DataLoader(DATA, 4))
        spent.append(max(strategy.client_epsilons()))
    assert spent[0] < spent[1] == spent[2]


def test_monitors_do_not_read_private_training_data():
    trainer = silent_trainer(private(), max_epochs=1, callbacks=[NeuralCollapseMonitor(every_n_epochs=1)])
    with pytest.raises(ValueError, match="statistics of the training data"):
        trainer.fit(FastClassifier(norm=False), DataLoader(DATA, 4))
    assert trainer.global_step == 0


def saved_step(strategy, folder):
    trainer = silent_trainer(strategy, max_epochs=3)
    trainer.fit(FastClassifier(norm=False), DataLoader(clients(4, smallest=4, step=4), 4))  # 1 to 4 minibatches
    trainer.save_checkpoint(folder / "model.ckpt", weights_only=True)
    return torch.load(folder / "model.ckpt")["global_step"]


@pytest.mark.parametrize("secret", [0, 1])
def test_the_saved_step_of_a_sample_level_run_follows_from_sizes_and_public_cohorts(secret, tmp_path):
    privacy = fed.SampleLevelPrivacy(**SETTINGS, secret_seed=secret)
    public = fed.FedAvgStrategy(2, num_clients=4, seed=0)
    step = saved_step(public, tmp_path)
    assert step == sum(max(public.federation.cohort_of(round)) + 1 for round in range(3))
    assert saved_step(fed.FedAvgStrategy(2, num_clients=4, seed=0, sample_privacy=privacy), tmp_path) == step


def test_local_steps_keep_secret_cohorts_out_of_the_saved_step(tmp_path):
    privacy = fed.UserLevelPrivacy(**SETTINGS, secret_seed=0)
    strategy = fed.FedAvgStrategy(2, num_clients=4, local_steps=5, weighting="uniform", privacy=privacy)
    assert saved_step(strategy, tmp_path) == 3 * 5


def test_reading_client_models_of_a_user_level_run_warns(tmp_path):
    strategy = fed.FedAvgStrategy(num_clients=2, weighting="uniform", privacy=fed.UserLevelPrivacy(**SETTINGS))
    trainer = silent_trainer(strategy, max_epochs=1)
    trainer.fit(FastClassifier(norm=False), DataLoader(DATA, 4))
    trainer.save_checkpoint(tmp_path / "run.ckpt")
    with pytest.warns(UserWarning, match="no privacy noise"):
        ClientModels(tmp_path / "run.ckpt")


def user_level(**options):
    return fed.FedAvgStrategy(num_clients=2, weighting="uniform", privacy=fed.UserLevelPrivacy(**SETTINGS), **options)


def test_personalized_parameters_in_a_user_level_model_warn():
    trainer = silent_trainer(user_level(own_parameters="net.4.*"), max_epochs=1)
    with pytest.warns(UserWarning, match="epsilon does not hold for own_parameters"):
        trainer.fit(FastClassifier(norm=False), DataLoader(DATA, 4))


@pytest.mark.parametrize("persistent", [True, False])
@pytest.mark.parametrize("strategy", [private, user_level])
def test_a_saved_buffer_that_a_step_creates_warns(strategy, persistent, recwarn):
    class Remembering(FastClassifier):
        def training_step(self, batch, batch_idx):
            self.mean = batch[0].mean(dim=0)
            return super().training_step(batch, batch_idx)

    module = Remembering(norm=False)
    module.register_buffer("mean", None, persistent=persistent)
    silent_trainer(strategy(), max_epochs=1).fit(module, DataLoader(DATA, 4))
    assert any("'mean', which is saved with the weights" in str(each.message) for each in recwarn) == persistent


def test_noise_on_a_layer_that_a_hook_has_frozen_warns():
    class Freezing(FastClassifier):
        def on_train_start(self):
            self.net[0].requires_grad_(False)

    with pytest.warns(UserWarning, match="privacy noise also changes .*net.0.bias"):
        silent_trainer(user_level(), max_epochs=1).fit(Freezing(norm=False), DataLoader(DATA, 4))


def test_a_module_keeps_what_it_has_spent_while_another_one_trains():
    strategy, module, spent = private(), FastClassifier(norm=False), []
    for trained, epochs in (module, 1), (FastClassifier(norm=False), 2), (module, 1):
        silent_trainer(strategy, max_epochs=epochs).fit(trained, DataLoader(DATA, 4))
        spent.append(max(strategy.client_epsilons()))
    assert spent[0] < spent[1] == spent[2]


def test_a_budget_that_cannot_continue_warns():
    strategy = fed.FedAvgStrategy(sample_privacy=fed.SampleLevelPrivacy(**SETTINGS, max_epsilon=4.0))
    module = FastClassifier(norm=False)
    for trained in (module, FastClassifier(norm=False)):
        silent_trainer(strategy, max_epochs=1).fit(trained, DataLoader(clients(2), 4))
    for num_clients in (2, 3):
        with pytest.warns(UserWarning, match="has spent up to 3.473"):
            silent_trainer(strategy, max_epochs=1).fit(module, DataLoader(clients(num_clients), 4))


@pytest.mark.parametrize(("kind", "limit"), [(user_level, {}), (private, {}), (private, {"max_epsilon": 99.0})])
def test_evaluating_an_older_checkpoint_keeps_epsilon_or_warns(kind, limit, tmp_path, recwarn):
    def epsilon_after(call, strategy, epochs=1, **options):
        trainers.append(silent_trainer(strategy, max_epochs=epochs))
        getattr(trainers[-1], call)(module, DataLoader(DATA, 8), **options)
        return min(strategy.epsilon(), max(strategy.client_epsilons()))

    strategy, module, trainers = kind(evaluate="clients", **limit), Classifier(norm=False), []
    first = epsilon_after("fit", strategy)
    trainers[0].save_checkpoint(path := tmp_path / "first.ckpt")
    second = epsilon_after("fit", strategy)
    assert epsilon_after("validate", strategy, ckpt_path=path) == (first if limit else second)
    assert any(f"has spent {second:.4g}" in str(each.message) for each in recwarn) == bool(limit)
    assert epsilon_after("fit", strategy) == epsilon_after("fit", kind(), 2 if limit else 3)
    assert epsilon_after("validate", kind(evaluate="clients"), ckpt_path=path) == first


def test_a_fit_after_evaluating_an_older_checkpoint_draws_new_noise(tmp_path):
    module, loader = Classifier(norm=False), DataLoader(DATA, 8)
    trainer = silent_trainer(user_level(evaluate="clients"), max_epochs=0)

    def further_round():
        trainer.fit_loop.max_epochs = trainer.current_epoch + 1
        trainer.fit(module, loader)
        return trainer.strategy.x.clone()

    further_round()
    trainer.save_checkpoint(path := tmp_path / "first.ckpt")
    second = further_round()
    trainer.validate(module, loader, ckpt_path=path)
    assert not torch.allclose(further_round(), second, atol=1e-3)
