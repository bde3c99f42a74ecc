"""Warns if CCVR's calibrated head does not reach the final model, or does reach the clients."""

from torch import Tensor

from lightning_fed._lightning import StochasticWeightAveraging, Trainer, WeightAveraging, rank_zero_warn


def warn_of_uncalibrated_result(trainer: Trainer, is_calibrated: bool) -> None:
    """Training has ended."""
    if any(isinstance(each, (WeightAveraging, StochasticWeightAveraging)) for each in vars(trainer)["callbacks"]):
        rank_zero_warn(
            "CCVR calibrates the global model, but a weight average replaces it, so the final head is not calibrated. "
            "Remove the averaging callback."
        )
    elif not is_calibrated:
        rank_zero_warn("The fit stopped early, so the head is not calibrated. Set calibrate_every='validation'.")


def warn_of_written_head(is_calibrated: Tensor, changed: Tensor, model: Tensor) -> None:
    """A hook has changed some numbers of the model. Zeros, as from pruning, do not depend on the calibration."""
    if (is_calibrated & changed & (model != 0)).any():
        rank_zero_warn(
            "CCVR's calibrated head was changed by a hook, so the clients train from it, unlike in the paper. "
            "Change weights in on_train_batch_end, or set calibrate_every='end'."
        )
