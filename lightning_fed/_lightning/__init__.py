"""The only module that imports Lightning: ``lightning.pytorch`` or ``pytorch_lightning``, as the program does.

Add a name to both branches, and list a private attribute that the package uses in ``PRIVATE_ATTRIBUTES``.
"""

# ruff: noqa: F401

from typing import TYPE_CHECKING

from lightning_fed._lightning.choice import UNIFIED, choose_package
from lightning_fed._lightning.messages import also_at_sites

PACKAGE = choose_package()
FABRIC_PACKAGE = "lightning.fabric" if PACKAGE == UNIFIED else "lightning_fabric"

if TYPE_CHECKING or PACKAGE == UNIFIED:
    import lightning
    from lightning.fabric.plugins import CheckpointIO
    from lightning.fabric.plugins.environments import (
        ClusterEnvironment,
        LightningEnvironment,
        SLURMEnvironment,
        TorchElasticEnvironment,
    )
    from lightning.fabric.plugins.io.torch_io import TorchCheckpointIO
    from lightning.fabric.plugins.precision.amp import _optimizer_handles_unscaling
    from lightning.fabric.strategies.launchers.subprocess_script import (
        _HYDRA_AVAILABLE,
        _basic_subprocess_cmd,
        _hydra_subprocess_cmd,
    )
    from lightning.fabric.utilities.apply_func import (
        apply_to_collection,
        convert_tensors_to_scalars,
        move_data_to_device,
    )
    from lightning.fabric.utilities.cloud_io import get_filesystem
    from lightning.fabric.utilities.data import sized_len
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper, _set_num_threads_if_needed
    from lightning.fabric.utilities.imports import _IS_INTERACTIVE
    from lightning.fabric.utilities.optimizer import _optimizers_to_device
    from lightning.fabric.utilities.seed import _collect_rng_states, _set_rng_states, reset_seed
    from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer, strategies
    from lightning.pytorch.accelerators import Accelerator
    from lightning.pytorch.callbacks import (
        BaseFinetuning,
        BatchSizeFinder,
        Checkpoint,
        EarlyStopping,
        GradientAccumulationScheduler,
        LearningRateFinder,
        LearningRateMonitor,
        ModelCheckpoint,
        ModelPruning,
        ProgressBar,
        StochasticWeightAveraging,
        ThroughputMonitor,
        Timer,
        TQDMProgressBar,
        WeightAveraging,
    )
    from lightning.pytorch.callbacks.progress.tqdm_progress import Tqdm
    from lightning.pytorch.cli import (
        ArgsType,
        LightningArgumentParser,
        LightningCLI,
        LRSchedulerCallable,
        Namespace,
        OptimizerCallable,
        SaveConfigCallback,
    )
    from lightning.pytorch.core.optimizer import LightningOptimizer, _MockOptimizer
    from lightning.pytorch.loggers import TensorBoardLogger, WandbLogger
    from lightning.pytorch.loggers.logger import DummyLogger
    from lightning.pytorch.loggers.utilities import _scan_checkpoints
    from lightning.pytorch.loops.fit_loop import _FitLoop
    from lightning.pytorch.loops.optimization.automatic import Closure, ClosureResult
    from lightning.pytorch.loops.progress import _ProcessedTracker
    from lightning.pytorch.overrides.distributed import _sync_module_states
    from lightning.pytorch.plugins import AsyncCheckpointIO, MixedPrecision
    from lightning.pytorch.plugins.precision import DoublePrecision, HalfPrecision, Precision
    from lightning.pytorch.profilers import PassThroughProfiler
    from lightning.pytorch.strategies import (
        DDPStrategy,
        ModelParallelStrategy,
        ParallelStrategy,
        SingleDeviceStrategy,
        Strategy,
        StrategyRegistry,
    )
    from lightning.pytorch.strategies.launchers.launcher import _Launcher
    from lightning.pytorch.strategies.launchers.subprocess_script import _SubprocessScriptLauncher
    from lightning.pytorch.strategies.strategy import _ForwardRedirection
    from lightning.pytorch.trainer.connectors.data_connector import _request_dataloader
    from lightning.pytorch.trainer.connectors.logger_connector.logger_connector import _LoggerConnector
    from lightning.pytorch.trainer.states import TrainerFn
    from lightning.pytorch.tuner import Tuner
    from lightning.pytorch.tuner.lr_finder import _determine_lr_attr_name
    from lightning.pytorch.utilities.combined_loader import CombinedLoader
    from lightning.pytorch.utilities.data import extract_batch_size
    from lightning.pytorch.utilities.exceptions import (
        MisconfigurationException,
        SIGTERMException,
        _augment_message,
        _TunerExitException,
    )
    from lightning.pytorch.utilities.model_helpers import is_overridden
    from lightning.pytorch.utilities.parsing import lightning_setattr
    from lightning.pytorch.utilities.rank_zero import (
        WarningCache,
        rank_zero_deprecation,
        rank_zero_info,
        rank_zero_only,
        rank_zero_warn,
    )
    from lightning.pytorch.utilities.seed import isolate_rng
    from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
    from lightning.pytorch.utilities.types import LRSchedulerConfig, OptimizerLRScheduler
else:
    import pytorch_lightning as lightning
    from lightning_fabric.plugins import CheckpointIO
    from lightning_fabric.plugins.environments import (
        ClusterEnvironment,
        LightningEnvironment,
        SLURMEnvironment,
        TorchElasticEnvironment,
    )
    from lightning_fabric.plugins.io.torch_io import TorchCheckpointIO
    from lightning_fabric.plugins.precision.amp import _optimizer_handles_unscaling
    from lightning_fabric.strategies.launchers.subprocess_script import (
        _HYDRA_AVAILABLE,
        _basic_subprocess_cmd,
        _hydra_subprocess_cmd,
    )
    from lightning_fabric.utilities.apply_func import (
        apply_to_collection,
        convert_tensors_to_scalars,
        move_data_to_device,
    )
    from lightning_fabric.utilities.cloud_io import get_filesystem
    from lightning_fabric.utilities.data import sized_len
    from lightning_fabric.utilities.distributed import DistributedSamplerWrapper, _set_num_threads_if_needed
    from lightning_fabric.utilities.imports import _IS_INTERACTIVE
    from lightning_fabric.utilities.optimizer import _optimizers_to_device
    from lightning_fabric.utilities.seed import _collect_rng_states, _set_rng_states, reset_seed
    from pytorch_lightning import Callback, LightningDataModule, LightningModule, Trainer, strategies
    from pytorch_lightning.accelerators import Accelerator
    from pytorch_lightning.callbacks import (
        BaseFinetuning,
        BatchSizeFinder,
        Checkpoint,
        EarlyStopping,
        GradientAccumulationScheduler,
        LearningRateFinder,
        LearningRateMonitor,
        ModelCheckpoint,
        ModelPruning,
        ProgressBar,
        StochasticWeightAveraging,
        ThroughputMonitor,
        Timer,
        TQDMProgressBar,
        WeightAveraging,
    )
    from pytorch_lightning.callbacks.progress.tqdm_progress import Tqdm
    from pytorch_lightning.cli import (
        ArgsType,
        LightningArgumentParser,
        LightningCLI,
        LRSchedulerCallable,
        Namespace,
        OptimizerCallable,
        SaveConfigCallback,
    )
    from pytorch_lightning.core.optimizer import LightningOptimizer, _MockOptimizer
    from pytorch_lightning.loggers import TensorBoardLogger, WandbLogger
    from pytorch_lightning.loggers.logger import DummyLogger
    from pytorch_lightning.loggers.utilities import _scan_checkpoints
    from pytorch_lightning.loops.fit_loop import _FitLoop
    from pytorch_lightning.loops.optimization.automatic import Closure, ClosureResult
    from pytorch_lightning.loops.progress import _ProcessedTracker
    from pytorch_lightning.overrides.distributed import _sync_module_states
    from pytorch_lightning.plugins import AsyncCheckpointIO, MixedPrecision
    from pytorch_lightning.plugins.precision import DoublePrecision, HalfPrecision, Precision
    from pytorch_lightning.profilers import PassThroughProfiler
    from pytorch_lightning.strategies import (
        DDPStrategy,
        ModelParallelStrategy,
        ParallelStrategy,
        SingleDeviceStrategy,
        Strategy,
        StrategyRegistry,
    )
    from pytorch_lightning.strategies.launchers.launcher import _Launcher
    from pytorch_lightning.strategies.launchers.subprocess_script import _SubprocessScriptLauncher
    from pytorch_lightning.strategies.strategy import _ForwardRedirection
    from pytorch_lightning.trainer.connectors.data_connector import _request_dataloader
    from pytorch_lightning.trainer.connectors.logger_connector.logger_connector import _LoggerConnector
    from pytorch_lightning.trainer.states import TrainerFn
    from pytorch_lightning.tuner import Tuner
    from pytorch_lightning.tuner.lr_finder import _determine_lr_attr_name
    from pytorch_lightning.utilities.combined_loader import CombinedLoader
    from pytorch_lightning.utilities.data import extract_batch_size
    from pytorch_lightning.utilities.exceptions import (
        MisconfigurationException,
        SIGTERMException,
        _augment_message,
        _TunerExitException,
    )
    from pytorch_lightning.utilities.model_helpers import is_overridden
    from pytorch_lightning.utilities.parsing import lightning_setattr
    from pytorch_lightning.utilities.rank_zero import (
        WarningCache,
        rank_zero_deprecation,
        rank_zero_info,
        rank_zero_only,
        rank_zero_warn,
    )
    from pytorch_lightning.utilities.seed import isolate_rng
    from pytorch_lightning.utilities.signature_utils import is_param_in_hook_signature
    from pytorch_lightning.utilities.types import LRSchedulerConfig, OptimizerLRScheduler

rank_zero_info = also_at_sites(rank_zero_info, rank_zero_only)
rank_zero_warn = also_at_sites(rank_zero_warn, rank_zero_only)

# The private attributes that the package reads, sets or overrides, by the class that defines them.
PRIVATE_ATTRIBUTES = {
    "LightningModule": "_compiler_ctx _current_fx_name _device_mesh _on_before_batch_transfer _trainer",
    "Trainer": (
        "_accelerator_connector _checkpoint_connector _evaluation_loop _logger_connector _results _signal_connector"
        " _run"
    ),
    "callbacks.Callback": "_generate_state_key",
    "callbacks.EarlyStopping": "_run_early_stopping_check _should_skip_check",
    "callbacks.LearningRateFinder": (
        "_attr_name _early_exit _early_stop_threshold _max_lr _min_lr _mode _num_training_steps _update_attr"
    ),
    "callbacks.ModelCheckpoint": (
        "_should_skip_saving_checkpoint _find_last_checkpoints _ModelCheckpoint__resolve_ckpt_dir "
        "_save_topk_checkpoint _last_global_step_saved _last_checkpoint_saved _enable_version_counter "
        "_monitor_candidates _train_time_interval "
        "_get_metric_interpolated_filepath_name _remove_checkpoint _should_remove_checkpoint _every_n_train_steps"
    ),
    "callbacks.ThroughputMonitor": "_update",
    "callbacks.WeightAveraging": "_average_model _copy_average_to_current _latest_update_step _swap_models",
    "cli.LightningCLI": "_parse_ckpt_path _parser _run_subcommand _set_seed",
    "loggers.CSVLogger": "_experiment _version",
    "loggers.WandbLogger": (
        "_checkpoint_callbacks _experiment _id _logged_model_time _prefix _scan_and_log_checkpoints _wandb_init"
    ),
    "loops._EvaluationLoop": (
        "_combined_loader _data_source _evaluation_step _logged_outputs _max_batches _verify_dataloader_idx_requirement"
    ),
    "loops._FitLoop": (
        "_can_stop_early _combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch "
        "_load_combined_loader_states _restarting"
    ),
    "loops._TrainingEpochLoop": (
        "_batches_that_stepped _broadcast_sigterm_tensor _build_kwargs _is_training_done _should_check_val_fx"
        " _should_accumulate _accumulated_batches_reached _update_learning_rates"
    ),
    "loops.optimization.automatic.Closure": "_result",
    "loops.optimization.automatic._AutomaticOptimization": "_training_step",
    "plugins.Precision": "_after_closure",
    "strategies.DDPStrategy": (
        "_checkpoint_io _configure_launcher _forward_redirection _launcher _layer_sync _lightning_optimizers "
        "_accelerator _start_method _timeout"
    ),
    "strategies.launchers._SubprocessScriptLauncher": "_call_children_scripts _check_can_spawn_children",
    "trainer.connectors.accelerator_connector._AcceleratorConnector": "_devices_flag _precision_flag",
    "trainer.connectors.checkpoint_connector._CheckpointConnector": (
        "_get_loops_state_dict _loaded_checkpoint _parse_ckpt_path _CheckpointConnector__max_ckpt_version_in_folder"
    ),
    "trainer.connectors.logger_connector._LoggerConnector": "_callback_metrics",
    "trainer.connectors.logger_connector.result._ResultCollection": "_get_cache",
    "trainer.connectors.signal_connector._SignalConnector": "_sigterm_notifier_fn _slurm_sigusr_handler_fn",
    "utilities.CombinedLoader": "_iterables _iterator _mode",
}
