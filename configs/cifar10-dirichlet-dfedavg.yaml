# DFedAvg, the baseline of cifar10-dirichlet.yaml: the same run without SAM. That file lists the protocol's source and
# the differences from it.
# `root` must hold CIFAR-10, or set `download: true` to download it.
seed_everything: 0
test_after_fit: true
trainer:
  accelerator: gpu
  devices: auto
  max_epochs: 500
  precision: bf16-mixed
  check_val_every_n_epoch: 5
  num_sanity_val_steps: 0
  strategy:
    class_path: lightning_fed.GossipStrategy
    init_args:
      num_clients: 100
      local_epochs: 5
      evaluate: both
      topology:
        class_path: lightning_fed.topology.RandomRegular
        init_args: {degree: 10, seed: 0}
  logger:
    - class_path: lightning.pytorch.loggers.CSVLogger
      init_args: {save_dir: runs, name: cifar10-dirichlet-dfedavg}
    - class_path: lightning.pytorch.loggers.WandbLogger
      init_args: {save_dir: runs, project: lightning_fed, name: cifar10-dirichlet-dfedavg, offline: true}
  callbacks:
    - class_path: lightning_fed.callbacks.RoundProgressBar
    - class_path: lightning_fed.callbacks.FederationMonitor
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {monitor: val/acc, mode: max, save_last: true, every_n_epochs: 5}
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: resnet18_cifar, num_classes: 10, in_channels: 3, lr: 0.1, lr_decay_per_epoch: 0.998, weight_decay: 0.0005}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: cifar10
    root: data
    num_clients: 100
    batch_size: 128
    num_workers: 4
    partitioner:
      class_path: lightning_fed.partition.Dirichlet
      init_args: {alpha: 0.3, min_samples: 10}
