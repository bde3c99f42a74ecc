# MoDeST in the CIFAR-10 setting of Plexus (EuroMLSys 2025, github.com/sacs-epfl/plexus), sized for one GPU.
#
# From its code: 1,000 nodes with 50 IID images each, samples of 13, success fraction 0.8, GN-LeNet, five steps of 20
# images, SGD 0.002 with momentum 0.9, no churn. Differences (Plexus in parentheses):
# - 3,000 rounds (50 simulated hours)
# - random device speeds (FedScale's traces: convert them to the columns of the clock's `devices_csv`)
# - random latencies (227 cities: replace `latency` by `latency_matrix_ms` with its file data/latencies.txt)
# `root` must hold CIFAR-10, or set `download: true` to download it.
seed_everything: 0
test_after_fit: true
trainer:
  accelerator: gpu
  devices: 1
  max_epochs: 3000
  check_val_every_n_epoch: 25
  num_sanity_val_steps: 0
  strategy:
    class_path: lightning_fed.MoDeSTStrategy
    init_args:
      num_clients: 1000
      sample_size: 13
      success_fraction: 0.8
      success_rounding: down
      aggregation_timeout: 300.0
      min_models: 3
      activity_window: 1000
      local_steps: 5
      clock:
        class_path: lightning_fed.VirtualClock
        init_args:
          seconds_per_step:
            class_path: lightning_fed.LogNormal
            init_args: {median: 0.5, sigma: 0.5}
          latency:
            class_path: lightning_fed.Uniform
            init_args: {low: 0.01, high: 0.2}
          bandwidth:
            class_path: lightning_fed.LogNormal
            init_args: {median: 2.5e+6, sigma: 1.0}
  logger:
    - class_path: lightning.pytorch.loggers.CSVLogger
      init_args: {save_dir: runs, name: plexus-cifar10}
    - class_path: lightning.pytorch.loggers.WandbLogger
      init_args: {save_dir: runs, project: lightning_fed, name: plexus-cifar10, offline: true}
  callbacks:
    - class_path: lightning_fed.callbacks.RoundProgressBar
    - class_path: lightning_fed.callbacks.FederationMonitor
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {save_last: true, every_n_epochs: 25}
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: gn_lenet, num_classes: 10, in_channels: 3, lr: 0.002, momentum: 0.9, weight_decay: 0.0}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: cifar10
    root: data
    num_clients: 1000
    validate_on: test
    batch_size: 20
    num_workers: 4
    partitioner:
      class_path: lightning_fed.partition.IID
