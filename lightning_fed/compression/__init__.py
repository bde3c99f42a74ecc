"""Compressors for gradients and model updates."""

from typing import TYPE_CHECKING

from lightning_fed._lazy import export_lazily

if TYPE_CHECKING:
    from lightning_fed.compression.compressor import Compressor as Compressor
    from lightning_fed.compression.compressor import DenseVector as DenseVector
    from lightning_fed.compression.compressor import Identity as Identity
    from lightning_fed.compression.compressor import Layer as Layer
    from lightning_fed.compression.compressor import SparseVector as SparseVector
    from lightning_fed.compression.low_rank import LowRank as LowRank
    from lightning_fed.compression.quantization import Quantize as Quantize
    from lightning_fed.compression.quantization import ScaledSign as ScaledSign
    from lightning_fed.compression.rand_k import RandK as RandK
    from lightning_fed.compression.top_k import TopK as TopK

export_lazily(__name__)
