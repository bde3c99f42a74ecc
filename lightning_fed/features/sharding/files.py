"""The state of sharded clients, as a torch distributed checkpoint in the clients' directory.

The other files have their usual content, with a placeholder for each row and each DTensor. Rows are stored parameter by
parameter, so a run with any number of ranks per client, or with whole clients, reads its own part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_fed.features.sharding.shards import Sharding
from lightning_fed.federation.checkpoints.durable_files import Digest, digest_of, read_mapped, write_new
from lightning_fed.federation.clients.stacked_states import is_plain_tensor
from lightning_fed.federation.clients.unsharded import Shape, Unsharded
from lightning_fed.federation.clients.values import MAPPINGS
from lightning_fed.module_state.tensor_subclasses import is_sharded

SHARDED = "key in the distributed checkpoint"
METADATA = ".metadata"  # a pickle, which is left to torch's tools
INDEX = "shards.pt"  # the same as plain values
# Entries of the files that hold no rows, whatever their width.
NO_ROWS = {"buffers", "buffers_before", "server_buffers", "counters", "running", "positions", "results"}


def replaced(value: Any, replace: Callable[[Any, tuple[Any, ...]], Any], path: tuple[Any, ...]) -> Any:
    """Nested containers in which a function has replaced each tensor and placeholder; it also gets their path."""
    if isinstance(value, Tensor) or (type(value) is dict and SHARDED in value):
        return replace(value, path)
    if type(value) in MAPPINGS:
        return type(value)((key, replaced(inner, replace, (*path, key))) for key, inner in value.items())
    if type(value) in (list, tuple):
        return type(value)(replaced(inner, replace, (*path, index)) for index, inner in enumerate(value))
    return value


def holds_rows(value: Any, path: tuple[Any, ...], width: int) -> bool:
    """Whether a tensor of a file is a row, or a matrix of rows."""
    is_candidate = is_plain_tensor(value) and value.dim() in (1, 2) and path[1] not in {*NO_ROWS, "clients"}
    return is_candidate and value.shape[-1] == width


def keys_of(key: str, rows: int | None, layers: int) -> Iterator[list[str]]:
    """The keys of each row's parameters; ``rows`` is None for a vector."""
    for prefix in [key] if rows is None else (f"{key}/{row}" for row in range(rows)):
        yield [f"{prefix}/{layer}" for layer in range(layers)]


def row_of(matrix: Mapping[str, Any], row: int) -> dict[str, Any]:
    """The placeholder of one row, from that of a matrix."""
    return {**matrix, SHARDED: f"{matrix[SHARDED]}/{row}", "rows": None}


def write_shards(
    contents: Mapping[str, Any], directory: Path, sharding: Sharding, shapes: Sequence[Shape], shared: int
) -> tuple[dict[str, Any], dict[str, Digest]]:
    """Save what is sharded in the contents of this rank's files; a collective call.

    Args:
        contents: by file name.
        directory: of the clients.
        sharding: of this rank.
        shapes: of the whole parameters of a row.
        shared: how many of them are not personalized.

    Returns:
        The contents with placeholders, and the digests of the files that this rank has written.
    """
    import torch.distributed.checkpoint as dcp

    sharding = sharding.on_host()
    sizes = [sharding.local_shape(shape).numel() for shape in shapes]
    tensors: dict[str, Tensor] = {}

    def take(value: Any, path: tuple[Any, ...]) -> Any:
        key, count = "/".join(map(str, path)), len(shapes) if path[1] == "rows" else shared
        if is_sharded(value):
            tensors[key] = value
            return {SHARDED: key, "shape": [*value.shape], "dtype": value.dtype}
        if not holds_rows(value, path, sum(sizes[:count])):
            return value
        rows = len(value) if value.dim() == 2 else None
        for row, keys in zip(torch.atleast_2d(value), keys_of(key, rows, count)):
            tensors.update(zip(keys, sharding.layers_of(row, shapes[:count])))
        return {SHARDED: key, "rows": rows, "layers": count, "dtype": value.dtype}

    contents = {name: replaced(content, take, (name,)) for name, content in contents.items()}
    try:
        metadata = dcp.save(tensors, storage_writer=dcp.FileSystemWriter(directory))
    except dcp.CheckpointException as error:  # which is no Exception
        raise OSError("; ".join(f"{failure!r}" for failure, _ in error.failures.values())) from None
    rank = torch.distributed.get_rank()
    mine = [*directory.glob(f"__{rank}_*.distcp"), *([directory / METADATA] if rank == 0 else [])]
    digests = {path.name: digest for path in mine if (digest := digest_of(path))}
    return contents, digests | ({INDEX: write_new(index_of(metadata), directory / INDEX)} if rank == 0 else {})


def index_of(metadata: Any) -> dict[str, Any]:
    """Torch's metadata as plain values: each tensor's dtype and shape, and where its chunks are."""
    index = {}
    places = {(each.fqn, each.offset): place for each, place in metadata.storage_data.items()}
    for key, tensor in metadata.state_dict_metadata.items():
        chunks = []
        for chunk in tensor.chunks:
            place = places[key, chunk.offsets]
            chunks.append(([*chunk.offsets], [*chunk.sizes], place.relative_path, place.offset, place.length))
        index[key] = tensor.properties.dtype, [*tensor.size], chunks
    return index


def metadata_of(index: Mapping[str, Any]) -> Any:
    """Inverse of :func:`index_of`."""
    from torch.distributed.checkpoint import filesystem, metadata

    tensors: dict[str, Any] = {}
    places = {}
    for key, (dtype, shape, chunks) in index.items():
        parts = [metadata.ChunkStorageMetadata(torch.Size(start), torch.Size(size)) for start, size, *_ in chunks]
        tensors[key] = metadata.TensorStorageMetadata(metadata.TensorProperties(dtype), torch.Size(shape), parts)
        for start, _, file, offset, length in chunks:
            places[metadata.MetadataIndex(key, start)] = filesystem._StorageInfo(Path(file).name, offset, length)
    return metadata.Metadata(tensors, storage_data=places)


def read_shards(content: Any, directory: Path, shapes: Sequence[Shape], of_run: Unsharded | None) -> Any:
    """Replace placeholders by this rank's part, or by whole tensors. A DTensor becomes the state of a group of one."""
    import torch.distributed.checkpoint as dcp

    tensors: dict[str, Tensor] = {}
    sharding = of_run.on_host() if isinstance(of_run, Sharding) else None

    def local_shape(shape: Shape) -> torch.Size:
        return torch.Size(shape) if sharding is None else sharding.local_shape(shape)

    def request(key: str, target: Tensor, shape: Shape) -> None:
        tensors[key] = target if sharding is None else sharding.distributed(target, shape)

    def allocate(value: Any, path: tuple[Any, ...]) -> Any:
        if isinstance(value, Tensor):
            return value
        if "shape" in value:
            result = torch.empty(1, *local_shape(value["shape"]), dtype=value["dtype"])
            request(value[SHARDED], result[0], value["shape"])
            return result
        rows, local = value["rows"], [*map(local_shape, shapes[: value["layers"]])]
        sizes = [shape.numel() for shape in local]
        result = torch.empty(1 if rows is None else rows, sum(sizes), dtype=value["dtype"])
        for row, keys in zip(result, keys_of(value[SHARDED], rows, value["layers"])):
            for key, part, mine, shape in zip(keys, row.split(sizes), local, shapes):
                request(key, part.view(mine), shape)
        return result[0] if rows is None else result

    class Reader(dcp.FileSystemReader):
        def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
            return metadata

    metadata: dcp.Metadata = metadata_of(read_mapped(directory / INDEX))
    content = replaced(content, allocate, ())
    try:
        dcp.state_dict_loader._load_state_dict(tensors, Reader(directory), no_dist=True)
    except dcp.CheckpointException as error:
        raise ValueError("; ".join(f"{failure!r}" for failure, _ in error.failures.values())) from None
    return content


def part_of_file(name: str, content: Any, sharding: Sharding, shapes: Sequence[Shape], shared: int) -> Any:
    """This rank's part of a file that whole clients have saved; arguments as of :func:`write_shards`."""
    sizes = [torch.Size(shape).numel() for shape in shapes]

    def part(value: Any, path: tuple[Any, ...]) -> Any:
        if path[1] == "clients":  # groups of clients: (clients, what they have, stacked)
            return sharding.part_of(value, 1) if path[4] in ("optimizers", "gradients") and value.dim() > 1 else value
        count = len(shapes) if path[1] == "rows" else shared
        return sharding.part_of_rows(value, shapes[:count]) if holds_rows(value, path, sum(sizes[:count])) else value

    return replaced(content, part, (name,))
