"""Warns if a resumed fit has built its loaders without a setting that hooks had changed, such as an image size.

Lightning calls ``train_dataloader`` before any hook could set it again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from zlib import crc32

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.fit import Fit

PREFIX = "train_dataloader: "
PLAIN = bool, int, float, str


class LoaderSettings:
    """Follows the plain attributes of the data module, or the module, whose ``train_dataloader`` is called again.

    Args:
        fit: which has just loaded its data for the first time.
        trainer: the user's.
        resumed: among other entries, what :meth:`changed` has returned for the resumed checkpoint.
    """

    def __init__(self, fit: Fit, trainer: Trainer, resumed: Mapping[str, float]) -> None:
        self._fit, self._source = fit, trainer.fit_loop._data_source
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
        owner = self._source.instance
        of_clients = {place.id for place in self._fit.federation.bank.own.places.values()}
        return {
            f"{PREFIX}{name}": crc32(repr(value).encode())
            for store in (vars(owner), getattr(owner, "hparams", {}))
            for name, value in (store.items() if isinstance(store, Mapping) else ())
            if name != "training" and str(name)[0] != "_" and (id(store), name) not in of_clients and is_plain(value)
        }

    def _load(self, load: Callable[[], Any]) -> Any:
        loaders = load()
        self._loaded = self._checksums()
        return loaders

    def changed(self) -> dict[str, float]:
        """The initial checksums of the settings that the loaders in use, or the next epoch's, see changed."""
        states = self._loaded, self._checksums() if self._fit.running.epoch_is_over else {}
        names = {name for state in states for name, value in state.items() if value != self._initial.get(name, 0)}
        return {name: self._initial.get(name, 0) for name in sorted(names)}


def is_plain(value: Any) -> bool:
    is_short = type(value) in (tuple, list) and len(value) <= 4
    return all(isinstance(each, PLAIN) for each in (value if is_short else [value]))
