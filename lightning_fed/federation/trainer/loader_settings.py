"""Warns if a resumed fit has built its loaders without a setting that hooks had changed, such as an image size.

Lightning calls ``train_dataloader`` before any hook could set it again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from zlib import crc32

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.trainer.start_hook_values import DATA_MODULE
from lightning_fed.federation.trainer.user_settings import settings_of

PREFIX = "train_dataloader: "


class LoaderSettings:
    """Follows the plain attributes of the data module, or the module, whose ``train_dataloader`` is called again.

    Args:
        fit: which has just loaded its data for the first time.
        trainer: the user's.
        resumed: among other entries, what :meth:`changed` has returned for the resumed checkpoint.
    """

    def __init__(self, fit: Fit, trainer: Trainer, resumed: Mapping[str, float]) -> None:
        self._fit, self._trainer, self._source = fit, trainer, trainer.fit_loop._data_source
        self._loaded = now = self._checksums()
        resumed = {name: initial for name, initial in resumed.items() if name.startswith(PREFIX)}
        self._initial = now | resumed
        fit.patches.wrap(self._source, "dataloader", self._load)
        if names := [name.removeprefix(PREFIX) for name, initial in resumed.items() if now.get(name, 0) == initial]:
            rank_zero_warn(
                f"{names[:5]} of {type(self._source.instance).__name__} had changed before the checkpoint. As in plain "
                "Lightning, the resumed fit has called train_dataloader with their initial values. If the data depends "
                "on them, compute them from current_epoch in train_dataloader, or save them in the checkpoint."
            )

    def _checksums(self) -> dict[str, float]:
        prefix = f"{DATA_MODULE}." * (self._source.instance is not self._trainer.lightning_module)
        of_owner = (
            (name.removeprefix(prefix).removeprefix("_hparams."), number)
            for name, number in settings_of(self._fit, self._trainer).items()
            if name.startswith(prefix)
        )
        return {PREFIX + name: crc32(repr(x).encode()) for name, x in of_owner if name[0] != "_" and "." not in name}

    def _load(self, load: Callable[[], Any]) -> Any:
        loaders = load()
        self._loaded = self._checksums()
        return loaders

    def changed(self) -> dict[str, float]:
        """The initial checksums of the settings that the loaders in use, or the next epoch's, see changed."""
        states = self._loaded, self._checksums() if self._fit.running.epoch_is_over else {}
        names = {name for state in states for name, value in state.items() if value != self._initial.get(name, 0)}
        return {name: self._initial.get(name, 0) for name in sorted(names)}
