"""What the modules of this folder share: a denoiser that is trained, its average, sampling, and the way to diffusers.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, ClassVar, Self

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from lightning_fed._lightning import LightningModule, rank_zero_info, rank_zero_warn
from lightning_fed.checks import check_kinds, check_numbers, given
from lightning_fed.compat.storage import upgrade_checkpoint, versioned
from lightning_fed.compat.storage.modules import with_current_hyperparameters
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modules.diffusion.denoisers.adapters import (
    adapter_setting,
    plain_adapter,
    save_adapter,
    warn_of_other_weights,
)
from lightning_fed.modules.diffusion.denoisers.conditions import Condition, check_text
from lightning_fed.modules.diffusion.denoisers.denoiser import ONE_STEP_KEY, EDMDenoiser, remember_in
from lightning_fed.modules.diffusion.denoisers.sharding import check_not_sharded
from lightning_fed.modules.diffusion.model_parallel import (
    ModelParallelHook,
    check_single_file,
    is_model_parallel,
    prepare_optimizers,
    shard_networks,
    warn_of_inexact_resume,
)
from lightning_fed.modules.diffusion.named import Grouped
from lightning_fed.modules.diffusion.pipelines import Base, PipelineCalls, pipeline_of, save_pipeline
from lightning_fed.second_pass import restored_modes

if TYPE_CHECKING:
    from diffusers import DiffusionPipeline

# Images; or images, and class labels or embeddings of texts.
Batch = Tensor | tuple[Any, ...] | list[Any]
VALIDATION_SEED = 0
# Under which a checkpoint names the class that wrote it.
CLASS_KEY = "diffusion_module"
# What its weights are for, whatever hyperparameters a checkpoint is loaded with.
MEANING_KEY = "diffusion_network"


def check_pixels(images: Tensor) -> None:
    """Warn of images in another range than [-1, 1].

    Raises:
        ValueError: if they are integers.
    """
    if not images.is_floating_point():
        raise ValueError(f"images are {images.dtype}: transform them to floating point, in [-1, 1].")
    if images.min() >= 0 or images.abs().max() > 1.5:
        rank_zero_warn(
            f"images lie in [{images.min():.3g}, {images.max():.3g}], but diffusion models expect values in [-1, 1]. "
            "Rescale the images."
        )


class WarmedUpDecay:
    """``average <- d average + (1 - d) model`` with ``d = min(decay, (1 + k) / (10 + k))`` at the k-th update.

    Args:
        decay: in [0, 1), of late updates.
    """

    def __init__(self, decay: float) -> None:
        self.decay = decay

    def __call__(self, averages: Any, values: Any, num_averaged: Tensor | int) -> None:
        k = int(num_averaged)
        torch._foreach_lerp_(list(averages), list(values), 1 - min(self.decay, (1 + k) / (10 + k)))


class StepRecord(dict[str, Tensor]):
    """What monitors draw of a training step. No plain dictionary, which a federation would keep for each client."""


class DiffusionModule(LightningModule):
    """A LightningModule around one denoiser, from which images are sampled.

    Random numbers of training come from torch's default generators, which differ between the ranks of a fit.

    Under ``ModelParallelStrategy`` all networks are sharded with FSDP2. All ranks must then call :meth:`sample`
    together, and a pipeline is exported from a checkpoint.

    Args:
        denoiser: the denoiser to train and sample from.
        ema_decay: decay of the exponential moving average used for sampling, or None to disable it. The average warms
            up and is updated once per optimizer step. Federated training uses the global (consensus) model instead.

    Attributes:
        is_one_step_generator: whether the denoiser makes images in one step, and so cannot be a teacher.
        can_be_compiled: whether ``torch.compile(module)`` can take the whole training step, not its network alone.
        uses_forward_mode: whether training takes forward-mode derivatives, which rules out sharding.
        sampling_sigmas: decreasing noise levels of the second and later sampling steps; solvers have none.
        denoiser: the trained denoiser.
        average: its moving average, or None.
        last_step: detached values of the last training step, for monitors: ``sigma`` and ``loss``, ``[B]`` each, and
            more where a subclass says so.

    Raises:
        ValueError: if ``ema_decay`` is not in [0, 1).
    """

    is_one_step_generator: ClassVar[bool] = False
    can_be_compiled: ClassVar[bool] = True
    uses_forward_mode: ClassVar[bool] = False
    sampling_sigmas: tuple[float, ...] = ()

    def __init__(self, denoiser: EDMDenoiser, ema_decay: float | None) -> None:
        super().__init__()
        check_kinds(EDMDenoiser, denoiser=denoiser)
        check_numbers(**given(ema_decay=ema_decay))
        if ema_decay is not None and not 0 <= ema_decay < 1:
            raise ValueError(f"ema_decay={ema_decay} must be in [0, 1), or None for no average.")
        if (flags := [parameter.requires_grad for parameter in denoiser.parameters()]) and not any(flags):
            denoiser = denoiser.copy(denoiser.boundary)  # a frozen one, such as the average of another module
        # A network that was loaded comes in evaluation mode, in which Lightning would leave it.
        self.denoiser = denoiser.train()
        remember_in(denoiser.network, **{ONE_STEP_KEY: self.is_one_step_generator})
        self.average: AveragedModel | None = None
        if ema_decay is not None:
            self.average = AveragedModel(denoiser, multi_avg_fn=WarmedUpDecay(ema_decay))
            self.average.requires_grad_(False)
        self.last_step = StepRecord()
        self._steps_averaged = 0
        self._has_looked = False

    def remember(self, **settings: Any) -> None:
        """Put settings among the hyperparameters in a form that checkpoints can load safely."""
        plain = {key: value.plain() if isinstance(value, Grouped) else value for key, value in settings.items()}
        self.hparams.update(plain)
        self.hparams_initial.update(plain)

    # ---------------------------------------------------------------------------------------------------- sampling

    @property
    def generator(self) -> EDMDenoiser:
        """The model used for sampling: the moving average once it has been updated, else the denoiser."""
        if self.average is not None and self.average.n_averaged > 0:
            return self.average.module  # type: ignore[return-value]
        return self.denoiser

    def forward(self, x: Tensor, sigma: Tensor | float, condition: Condition | None = None) -> Tensor:
        """The denoised images ``[B, C, H, W]`` of :attr:`generator`."""
        return self.generator(x, sigma, condition)

    @torch.no_grad()
    def sample(
        self,
        num: int,
        class_labels: Tensor | Sequence[int] | None = None,
        steps: int | None = None,
        seed: int | None = None,
        shape: tuple[int, ...] | None = None,
        text: Condition | None = None,
    ) -> Tensor:
        """Generate images without changing the module or the random state of training.

        Args:
            num: number of images B.
            class_labels: integers ``[B]`` for a class-conditional network; by default the classes are cycled.
            steps: number of sampling steps; None for the module's own default.
            seed: seed of the noise, drawn on the CPU. The exported pipeline gives the same images for it. None
                draws one.
            shape: image shape, if the network does not declare it.
            text: for a text-conditional network, the embeddings of B texts, in the format of a batch.

        Returns:
            float32 ``[B, C, H, W]`` on the module's device, in the range of the data, not clamped.

        Raises:
            ValueError: if the shape is unknown or does not fit, likewise labels or text, or the module has no sampler
                with so many steps.
        """
        if num < 1:
            raise ValueError(f"num={num} must be at least 1.")
        shape = shape or self.generator.sample_shape
        if shape is None:
            raise ValueError("shape=None: this network has no sample_size and in_channels, so pass shape=(C, H, W).")
        self.generator.check_images(shape)
        noise_source = torch.Generator()
        noise_source.seed() if seed is None else noise_source.manual_seed(seed)
        condition = self._condition_to_sample(num, class_labels, text)
        denoiser = self.generator
        with restored_modes(denoiser):
            denoiser.eval()
            noise = torch.randn((num, *shape), generator=noise_source).to(self.device)
            return self.draw(denoiser, noise, condition, steps, noise_source)

    @abstractmethod
    def draw(
        self,
        denoiser: EDMDenoiser,
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        """From unit noise ``[B, C, H, W]`` to images.

        Args:
            denoiser: the denoiser to use, in evaluation mode.
            noise: standard normal.
            condition: class labels or text embeddings of the images, or None.
            steps: number of sampling steps; None for the default.
            source: random generator for further noise, on the CPU.
        """

    def _condition_to_sample(
        self, num: int, class_labels: Tensor | Sequence[int] | None, text: Condition | None
    ) -> Condition | None:
        num_classes, no_class = self.generator.num_classes, self.generator.no_class
        if shapes := self.generator.text_shapes:
            found = check_text(text, shapes, num, "the arguments of sample()")
            return {name: value.to(self.device) for name, value in found.items()}
        if text is not None:
            raise ValueError("text was given, but the network is not text-conditional. Remove text.")
        if num_classes is None:
            if class_labels is not None:
                raise ValueError(
                    "class_labels were given, but the network is not class-conditional. Remove them, or set "
                    "num_class_embeds."
                )
            return None
        labels = torch.arange(num) % num_classes if class_labels is None else torch.as_tensor(class_labels)
        largest = num_classes - 1 if no_class is None else no_class
        if labels.shape != (num,) or labels.is_floating_point() or labels.min() < 0 or labels.max() > largest:
            raise ValueError(f"class_labels={class_labels} must be {num} integers in 0 .. {largest}.")
        return labels.to(self.device, torch.int64)

    # ---------------------------------------------------------------------------------------------------- diffusers

    def to_pipeline(self, average: bool = True, base: Base | None = None) -> DiffusionPipeline:
        """A pipeline of plain diffusers that draws the same images from the same seed.

        Args:
            average: whether to export the averaged weights, if there are any, instead of the latest ones.
            base: for networks of latents or texts, a pipeline, its folder or its name on the hub, from which
                autoencoder and text encoders are taken. Call the result with ``guidance_scale=1.0``.

        Raises:
            ValueError: if diffusers has no pipeline for this denoiser; the message names the setting.
        """
        check_not_sharded(self, "to_pipeline")
        return pipeline_of(self.to_export(average), base, len(self.sampling_sigmas))

    def to_export(self, average: bool) -> EDMDenoiser:
        """The denoiser of the pipeline.

        Raises:
            ValueError: if no pipeline draws what the module draws.
        """
        return self.generator if average else self.denoiser

    def pipeline_calls(self) -> PipelineCalls:
        """How :meth:`to_pipeline` is called to draw what :meth:`sample` draws, by the number of steps.

        The first is the recommended call and the model card's example. By default there is one step.
        """
        return {1: {"num_inference_steps": 1}}

    def save_pretrained(self, folder: str | Path, average: bool = True, base: Base | None = None) -> None:
        """Write the folder that ``diffusers.DiffusionPipeline.from_pretrained`` loads; see :meth:`to_pipeline`.

        Its ``README.md`` says how to draw images, and what was trained.

        Raises:
            ValueError: before anything is written, if diffusers has no pipeline for this denoiser.
        """
        check_not_sharded(self, "save_pretrained")
        denoiser, calls = self.to_export(average), self.pipeline_calls()
        save_pipeline(denoiser, folder, calls, type(self).__name__, base, len(self.sampling_sigmas))

    def save_lora_adapter(self, folder: str | Path, average: bool = True) -> None:
        """Write the adapter alone, in the file that diffusers' pipelines read with ``load_lora_weights``.

        :meth:`save_pretrained` writes plain weights, with the adapter merged into them.

        Raises:
            ValueError: before anything is written, if the network has no adapter, or ``folder`` is a file.
        """
        check_not_sharded(self, "save_lora_adapter")
        save_adapter((self.generator if average else self.denoiser).network, folder)
        warn_of_other_weights(self.denoiser.network)

    # ----------------------------------------------------------------------------------------------------- training

    def images_and_condition(self, batch: Batch) -> tuple[Tensor, Condition | None]:
        """Images ``[B, C, H, W]``, with the labels ``[B]`` or text embeddings that the network needs.

        Raises:
            ValueError: if the images do not fit the network, or labels or text are absent.
        """
        if not isinstance(batch, (Tensor, tuple, list)):
            raise ValueError(f"batches are {type(batch).__name__}: they must be images, or (images, labels).")
        parts: tuple[Any, ...] = (batch,) if isinstance(batch, Tensor) else tuple(batch)
        images, told, *_ = (*parts, None)
        self.denoiser.check_images(tuple(images.shape[1:]))
        num_classes = self.denoiser.num_classes
        if num_classes is not None and told is None:
            raise ValueError(
                f"the network has {num_classes} classes, but batches have no labels. Return (images, labels) from the "
                "dataset, or build the network without num_class_embeds (for a DiT, set num_embeds_ada_norm=0)."
            )
        if num_classes is not None:
            self._check_labels(told, len(images), num_classes)
        is_half = images.dtype in (torch.float16, torch.bfloat16)
        if is_half and any(weight.dtype == torch.float32 for weight in self.denoiser.parameters()):
            images = images.float()  # noise and its levels take this type, and would overflow or be rounded
        if not self._has_looked:
            self._has_looked = True
            self._look(images)
        if shapes := self.denoiser.text_shapes:
            return images, check_text(told, shapes, len(images), "batches")
        return images, None if num_classes is None else told.long()

    @contextmanager
    def same_noise(self, batch_idx: int) -> Iterator[None]:
        """Use the same random numbers for this validation batch in every epoch, then restore the random state."""
        with torch.random.fork_rng([self.device] if self.device.type == "cuda" else []):
            torch.manual_seed(VALIDATION_SEED + batch_idx)
            yield

    def _check_labels(self, labels: Any, num_images: int, num_classes: int) -> None:
        """Also of later batches: a label too many is that of no class, if the network has one."""
        if not isinstance(labels, Tensor) or labels.shape != (num_images,) or labels.is_floating_point():
            found = f"{labels.dtype} {list(labels.shape)}" if isinstance(labels, Tensor) else type(labels).__name__
            raise ValueError(f"labels are {found}: they must be {num_images} integers, one for each image.")
        are_known = ((labels >= 0) & (labels < num_classes)).all()
        if self._has_looked and labels.is_cuda:
            # Without waiting for the GPU; it ends the run, with a message of its own.
            torch._assert_async(are_known)
        elif not are_known:
            raise ValueError(
                f"labels are in {labels.min()} .. {labels.max()}, but the network has {num_classes} classes, numbered "
                "from 0. Correct the labels or the number of classes."
            )

    def _look(self, images: Tensor) -> None:
        """What would need the GPU to wait, once."""
        if images.shape[1] <= 3:
            check_pixels(images)
        elif not images.is_floating_point():
            raise ValueError(f"latents are {images.dtype}: they must be floating point.")
        elif (deviation := float(images.std())) > 3:
            raise ValueError(
                f"images of {images.shape[1]} channels have a standard deviation of {deviation:.3g}, but the network "
                "expects about 1: latents must be multiplied by the scaling_factor of their autoencoder, as "
                "encode_images does."
            )

    def setup(self, stage: str) -> None:
        if not is_model_parallel(self):
            check_not_sharded(self, type(self.trainer.strategy).__name__)
        elif self.uses_forward_mode:
            raise ValueError(
                f"{type(self).__name__} takes forward-mode derivatives, which are not supported with the sharded "
                'weights of ModelParallelStrategy: use strategy="ddp".'
            )
        # Before a federation takes its copies: it would go on with the average of a run before it.
        if stage == "fit" and self.average is not None and self.is_federated:
            self.average.n_averaged.zero_()
            rank_zero_info("ema_decay is not used: federated training samples from the global (consensus) model.")

    @ModelParallelHook
    def configure_model(self) -> None:
        """Shard the networks over the data-parallel ranks."""
        shard_networks(self, self._networks_to_shard())

    def _networks_to_shard(self) -> dict[str, nn.Module]:
        """Every denoiser, also those of the average and of a guided teacher, and whatever else is trained."""
        held = {name: getattr(self, name) for name in sorted(vars(self).get("_held", ()))}
        found = {**dict(self.named_children()), **{name: getattr(own, "plain", own) for name, own in held.items()}}
        if self.average is not None:
            found["average"] = self.average.module
        return {
            name: network
            for name, network in found.items()
            if any(isinstance(network, EDMDenoiser) or parameter.requires_grad for parameter in network.parameters())
        }

    def on_fit_start(self) -> None:
        if not self.can_be_compiled and getattr(self, "_compiler_ctx", None) is not None:
            raise ValueError(
                f"torch.compile({type(self).__name__}) cannot compile this training step. Call "
                "module.denoiser.network.compile() and fit the module itself."
            )
        if is_model_parallel(self):
            prepare_optimizers(self)
        if self.average is None or self.is_federated:
            return
        if next(self.average.parameters()).dtype in (torch.float16, torch.bfloat16):
            rank_zero_warn(
                "The moving average of the weights loses most updates to rounding in half precision: use "
                "precision='bf16-mixed'."
            )

    def on_train_start(self) -> None:
        # Only now has a run that is resumed got its step.
        self._steps_averaged = self.steps_done
        if is_model_parallel(self) and self.trainer.ckpt_path:
            warn_of_inexact_resume(self)
        # All ranks are seeded alike, and would draw one noise for their samples.
        if self.global_rank > 0 and not self.is_federated:
            torch.manual_seed((torch.initial_seed() + self.global_rank) % 2**63)

    @property
    def is_federated(self) -> bool:
        """Whether the module is trained under a federated strategy."""
        return isinstance(self.trainer.strategy, FederatedStrategy)

    @property
    def steps_done(self) -> int:
        """Steps of the denoiser's optimizer in this fit and those that it resumes."""
        return self.trainer.global_step

    def on_train_batch_end(self, *args: Any) -> None:
        if self.average is None or self.is_federated or self.steps_done == self._steps_averaged:
            return
        self._steps_averaged = self.steps_done
        self.average.update_parameters(self.denoiser)

    @classmethod
    def load_from_checkpoint(
        cls,
        checkpoint_path: str | Path | IO[bytes],
        map_location: Any = None,
        hparams_file: str | Path | None = None,
        strict: bool | None = None,
        weights_only: bool | None = None,
        **kwargs: Any,
    ) -> Self:
        """As in Lightning; checkpoints of earlier formats are migrated first."""
        check_single_file(checkpoint_path)
        source = with_current_hyperparameters(checkpoint_path)
        return super().load_from_checkpoint(source, map_location, hparams_file, strict, weights_only, **kwargs)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Check that the checkpoint's denoiser settings match this module's.

        Raises:
            ValueError: naming the setting.
        """
        theirs, ours = upgrade_checkpoint(checkpoint).get(MEANING_KEY, {}), self._meaning()
        for name in ("adapter", "parametrisation", "sigma_data"):
            if name in theirs and (value := ours[name]) != theirs[name]:
                raise ValueError(
                    f"the checkpoint's network has {name}={theirs[name]!r}, but this network has {value!r}. Match the "
                    f"checkpoint, or use {type(self).__name__}.load_from_checkpoint(path)."
                )

    def _meaning(self) -> dict[str, Any]:
        """Settings by which weights mean what they do, in plain values."""
        return {"adapter": plain_adapter(adapter_setting(self.denoiser.network)), **self.denoiser.settings}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        # Callbacks save after a step before the average has followed it; the weights that they have taken are its own.
        if self._trainer is not None and self.trainer.training:
            steps_averaged = self._steps_averaged
            DiffusionModule.on_train_batch_end(self)
            if is_model_parallel(self) and self._steps_averaged != steps_averaged:  # there they have taken copies
                checkpoint["state_dict"] = self.trainer.strategy.lightning_module_state_dict()
        checkpoint[CLASS_KEY], checkpoint[MEANING_KEY] = type(self).__name__, self._meaning()
        versioned(checkpoint)


class HoldsFrozen(nn.Module):
    """A module that holds others outside its tree; derive from it first: ``class M(HoldsFrozen, LightningModule)``.

    What is held is no parameter of this module: it is not in its ``state_dict``, no optimizer gets it, DDP does not
    look for its gradients and a federation does not send it. It moves and changes its type together with this module,
    and is copied and pickled with it. ``train()`` leaves it in evaluation mode.
    """

    def hold_frozen(self, name: str, module: nn.Module) -> None:
        """Make ``module`` the attribute ``name``, in evaluation mode and without gradients of its parameters.

        Gradients still flow through it to its input.
        """
        # Past nn.Module.__setattr__, which would register it.
        self.__dict__[name] = module.eval().requires_grad_(False)
        self.__dict__["_held"] = {*self.__dict__.get("_held", ()), name}

    def _apply(self, fn: Callable[..., Any], recurse: bool = True) -> Any:
        for name in self.__dict__.get("_held", ()):
            self.__dict__[name]._apply(fn)
        return super()._apply(fn, recurse)
