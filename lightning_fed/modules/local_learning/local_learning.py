"""Classifiers whose blocks learn greedily, each from a loss of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lightning_fed._lightning import LightningOptimizer
from lightning_fed.checks import check_choice, check_counts, check_flags, check_kinds, check_numbers, given
from lightning_fed.modules.image_classifier import Batch, ImageClassifier
from lightning_fed.modules.local_learning.auxiliary import Kind, MomentumAuxiliary, auxiliary_networks
from lightning_fed.modules.local_learning.blocks import cut, find_blocks
from lightning_fed.modules.local_learning.reconstruction import Target, reconstructions


class LocalLearning(ImageClassifier):
    """An image classifier without backpropagation from block to block.

    Block k maps its detached input to ``h_k``, and learns from ``loss(auxiliary_k(h_k), labels)``; the last one learns
    from the network's own logits. Auxiliary networks are for training only: validation and prediction use the network
    alone.

    The two backward modes give bitwise identical weights. With ``backward_each=False`` the sum of the losses is
    backpropagated as usual, which works with all that Lightning does around an optimizer step, and takes *more* memory
    than backpropagation. With ``True`` each block backpropagates as soon as it has its loss, and frees its activations,
    which saves memory. This mode uses manual optimization and does not support gradient clipping, accumulation,
    ``SharpnessAware`` or DDP.

    Args:
        blocks: names of the network's blocks, in order, as in ``network.named_modules()``. Earlier layers join the
            first block, and later ones (the classifier) join the last. None finds them in timm's models with
            ``feature_info`` and in an ``nn.Sequential``.
        auxiliary: ``"pool"``, a linear classifier on the spatial mean; ``"augmented"``, copies of some of the following
            blocks before it (AugLocal, Ma et al., ICLR 2024); ``"momentum"``, two copies of the next block (MAN, Su et
            al., ECCV 2024).
        input_shape: shape of one image, ``[channels, height, width]``.
        backward_each: whether to backpropagate after each block to save memory.
        depth: for ``"augmented"``: how many blocks the first auxiliary network has; later ones have fewer.
        momentum_of_copy: for ``"momentum"``: decay of the moving-average copy. The authors use 0.995.
        reconstruct: target that a decoder reconstructs from each ``h_k`` as an additional loss: the ``"image"`` (like
            InfoPro, Wang et al., ICLR 2021, and MAN), or the ``"input"`` of the block, which suits transformers. None
            disables it.
        reconstruction_weight: weight of the mean squared error in the first block's loss; it falls linearly with k.
        **classifier: keyword arguments for :class:`~lightning_fed.modules.ImageClassifier`.

    Raises:
        ValueError: if an argument is out of range, or blocks cannot be found.
    """

    def __init__(
        self,
        blocks: Sequence[str] | None = None,
        auxiliary: Kind = "augmented",
        input_shape: Sequence[int] = (3, 32, 32),
        backward_each: bool = False,
        depth: int = 2,
        momentum_of_copy: float = 0.995,
        reconstruct: Target | None = None,
        reconstruction_weight: float = 1.0,
        **classifier: Any,
    ) -> None:
        super().__init__(**classifier)
        check_choice("auxiliary", auxiliary, "pool", "augmented", "momentum")
        check_flags(backward_each=backward_each)
        check_counts(depth=depth)
        check_numbers("[0, 1)", momentum_of_copy=momentum_of_copy)
        check_numbers("(0, inf)", reconstruction_weight=reconstruction_weight)
        if reconstruct is not None:
            check_choice("reconstruct", reconstruct, "image", "input")
        check_kinds((list, tuple), input_shape=input_shape, **given(blocks=blocks))
        for size in input_shape:
            check_counts(input_shape=size)
        if len(input_shape) != 3:
            raise ValueError(f"input_shape={input_shape} must be an image shape, (channels, height, width).")
        found = find_blocks(self.model, blocks, input_shape)
        self.block_names = [block.name for block in found]
        num_classes = self.hparams["num_classes"]
        self.auxiliary = auxiliary_networks(auxiliary, self.model, found, num_classes, depth, momentum_of_copy)
        self.reconstruct, self.reconstructions = reconstruct, nn.ModuleList()
        if reconstruct is not None:
            self.reconstructions = reconstructions(reconstruct, found, input_shape, reconstruction_weight)
        self.automatic_optimization = not backward_each
        if auxiliary == "momentum":  # others can be trained in waves of clients, in which nobody has this hook
            self.__dict__["on_before_optimizer_step"] = self._follow

    def on_train_start(self) -> None:
        if not self.automatic_optimization and isinstance(self.trainer.model, DistributedDataParallel):
            raise ValueError(
                "backward_each=True under DDP is not supported, because DDP expects one backward pass per step: set "
                "backward_each=False, or use one device."
            )
        # A run that resumes from an epoch's last batch skips that epoch's end.
        scheduler = self.lr_schedulers() if self.trainer.ckpt_path and not self.automatic_optimization else None
        if isinstance(scheduler, LRScheduler) and scheduler.last_epoch == self.current_epoch - 1:
            scheduler.step()

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor | None:  # type: ignore[override]
        images, labels = batch
        losses: list[Tensor] = []

        def learn(logits: Tensor, reconstruction: Tensor | float = 0.0) -> None:
            loss = self.loss(logits, labels) + reconstruction
            if not self.automatic_optimization:
                self.manual_backward(loss)
                loss = loss.detach()
            losses.append(loss)

        def learn_block(k: int, x: Tensor, h: Tensor) -> None:
            target = images if self.reconstruct == "image" else x
            learn(self.auxiliary[k](h), self.reconstructions[k](h, target) if self.reconstructions else 0.0)

        optimizer = cast(LightningOptimizer, self.optimizers())
        if not self.automatic_optimization:
            optimizer.zero_grad()
        with cut(self.model, self.block_names[:-1], learn_block):
            logits = self(images)
        learn(logits)
        if not self.automatic_optimization:
            optimizer.step()
        self.log_training(logits, labels, losses[-1])
        return torch.stack(losses).sum() if self.automatic_optimization else None

    def on_train_epoch_end(self) -> None:
        scheduler = self.lr_schedulers()
        if not self.automatic_optimization and isinstance(scheduler, LRScheduler):  # else Lightning steps it
            scheduler.step()

    def _follow(self, optimizer: Optimizer) -> None:
        """Let MAN's slow copies follow their blocks: before each optimizer step, as the authors do."""
        for auxiliary, name in zip(self.auxiliary, self.block_names[1:]):
            assert isinstance(auxiliary, MomentumAuxiliary)
            auxiliary.follow(self.model.get_submodule(name), self.global_step)
