"""The FID of ``lightning-fed sample``, with the dataset's statistics cached on disk."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, get_args

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.image.fid import FrechetInceptionDistance
from tqdm import tqdm

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.data import ImageFolderDataModule, VisionDataModule
from lightning_fed.data.vision import VisionName

STATISTICS = "real_features_sum", "real_features_cov_sum", "real_features_num_samples"


def reference_images(source: Any, root: str, shape: torch.Size) -> Any:
    """The training images of a named dataset or a folder, in [-1, 1] and not augmented, for samples ``(C, H, W)``."""
    images: Any
    if source in get_args(VisionName):
        data = VisionDataModule(source, root, num_clients=1, augment=False, val_fraction=0.0, pixels="symmetric")
        data.prepare_data()
        images = data.splits().train
    elif Path(source).is_dir():
        images = ImageFolderDataModule(source, shape[-1], mirror=False).splits().train
    else:
        raise ValueError(f"--fid {source}: name a folder of images, or one of {', '.join(get_args(VisionName))}.")
    if len(images) < 2:
        raise ValueError(f"--fid {source}: a covariance needs at least 2 images. Use a larger dataset.")
    if (size := images[0][0].shape[1:]) != shape[1:]:
        raise ValueError(
            f"--fid {source} has images of size {list(size)}, but the samples have {list(shape[1:])}. Name the dataset "
            "that the model was trained on."
        )
    return images


@torch.no_grad()
def frechet_distance(
    samples: Iterable[Tensor], reference: Any, extractor: nn.Module, batch_size: int, device: torch.device
) -> float:
    """The distance between batches of samples in [-1, 1] and the result of :func:`reference_images`."""
    metric = FrechetInceptionDistance(extractor, normalize=True).to(device)

    def add(images: Tensor, real: bool) -> None:
        if not images.isfinite().all():
            raise ValueError("the samples contain NaN or infinity, so they have no FID. Use an earlier checkpoint.")
        metric.update(((images.to(device) + 1) / 2).clamp(0, 1), real=real)

    path = Path(torch.hub.get_dir(), "lightning_fed", f"fid-{_fingerprint(reference, extractor)}.safetensors")
    with suppress(OSError, SafetensorError):  # absent or incomplete
        for name, value in load(path.read_bytes()).items():
            getattr(metric, name).copy_(value)
    if not metric.real_features_num_samples:
        for images, _ in tqdm(DataLoader(reference, batch_size), "Real images", disable=None):
            add(images, real=True)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(save({name: getattr(metric, name).cpu() for name in STATISTICS}))
        except OSError as error:
            rank_zero_warn(f"The dataset's statistics are not cached: {error}. Set TORCH_HOME to a writable folder.")
    for images in samples:
        add(images, real=False)
    return float(metric.compute())


def _fingerprint(reference: Any, extractor: nn.Module) -> str:
    """Changes with the weights, the image size, and the pixels or the files' paths, sizes and modification times."""
    digest, tensors = sha256(str(reference[0][0].shape).encode()), [*extractor.state_dict().values()]
    if isinstance(reference, TensorDataset):
        tensors.append(reference.tensors[0])
    else:
        for path in map(Path, reference.paths):
            status = path.stat()
            digest.update(repr((path.resolve(), status.st_size, status.st_mtime_ns)).encode())
    for tensor in tensors:
        digest.update(tensor.cpu().contiguous().numpy())
    return digest.hexdigest()[:32]
