"""Other ways to write a program, which must not change its result. Mixins of ``Classifier``, and a callback."""

from lightning.pytorch import Callback

from tests.generated.forms import FORMS


class PassesHooksOn:
    """Overrides hooks without changing them, so steps take Lightning's path instead of the short one."""

    def on_train_batch_start(self, batch, batch_idx):
        return super().on_train_batch_start(batch, batch_idx)

    def on_train_batch_end(self, outputs, batch, batch_idx):
        super().on_train_batch_end(outputs, batch, batch_idx)

    def on_before_backward(self, loss):
        super().on_before_backward(loss)

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)


class PassesStepOn:
    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)

    def lr_scheduler_step(self, scheduler, metric):
        super().lr_scheduler_step(scheduler, metric)


class PassesTransferOn:
    def transfer_batch_to_device(self, batch, device, dataloader_idx):
        return super().transfer_batch_to_device(batch, device, dataloader_idx)


class NegatesInputs:
    """In place, and passes the original values on. A second pass must get the minibatch as it was."""

    def training_step(self, batch, batch_idx):
        return super().training_step([-batch[0].neg_(), batch[1]], batch_idx)

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        return super().validation_step([-batch[0].neg_(), batch[1]], batch_idx, dataloader_idx)


class ReadsBatches(Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        assert len(batch[1])

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        assert len(batch[1])


class ReadsWeights(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.norm = sum(float(weight.detach().norm()) for weight in module.parameters())


class SavesStateDict(Callback):
    def on_validation_end(self, trainer, module):
        self.size = len(module.state_dict())

    def on_train_epoch_start(self, trainer, module):
        module.load_state_dict({name: value.clone() for name, value in module.state_dict().items()})


MIXINS = {
    "hooks": PassesHooksOn,
    "optimizer_step": PassesStepOn,
    "transfer": PassesTransferOn,
    "in_place": NegatesInputs,
}
CALLBACKS = {"reads_batches": ReadsBatches, "reads_weights": ReadsWeights, "reloads_weights": SavesStateDict}
REWRITES = (*MIXINS, *CALLBACKS, "workers", "validates_first", "second_fit", "before_transfer")
MIXINS |= FORMS  # the others are not drawn: they would change what hooks and layers with statistics see
