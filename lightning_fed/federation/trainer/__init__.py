"""The hooks that Lightning's Trainer calls on a federated strategy.

`connect` installs `Companion` as the first callback, `setup_distributed` opens the `Connection`, and `setup` creates or
restores the clients. `batch_to_device` stores the joint batch, `optimizer_step` runs the joint step, and `teardown`
leaves an ordinary module with the consensus model. The module is never wrapped in `DistributedDataParallel`.

Where Lightning has no hook, the kernel patches these for one Trainer call:

- the fit loop, to count rounds, schedule by clients' steps, time validation, seed hooks, and copy a stopped fit;
- the Trainer's properties that count steps, to give user code a client's or the federation's value;
- the Trainer's `__reduce_ex__`, so that loader workers that are not forked get a snapshot of it;
- signal handlers and `on_exception`, to act only where ranks agree and to save only resumable state;
- the checkpoint connector and `ModelCheckpoint`, since ranks may not share a disk;
- `log`, metrics, the logger connector, and hooks of the module and of callbacks, to run and collect per client;
- optimizers, schedulers, `zero_grad` and `register_*hook`, so that what a step does reaches each client once;
- `lr_find`, `WeightAveraging`, `EarlyStopping`, `ModelPruning`, `ThroughputMonitor` and BatchNorm, to adapt them;
- `Metric.sync`, a barrier and `is_distributed`, so that one rank behaves as a single device and opens no socket;
- `Metric._sync_dist` and `on_train_epoch_end`, so that ranks with unequal work complete an epoch's results;
- `ProcessGroup`'s collectives on several ranks, to notice those of a step and answer unpaired ones;
- `Tensor.data`, to detect writes, and `__getstate__` of patched objects, so that copies get the originals.

Changes to the launcher, `use_distributed_sampler`, `trainer.train_dataloader` and a logger's version are permanent.
"""
