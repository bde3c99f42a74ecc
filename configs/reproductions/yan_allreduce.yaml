# Yan et al. (ICML 2023) on Fashion-MNIST, two classes per client: all-reduce SGD, which is FedAvg with one local step.
# The published runs have 100 epochs; docs/benchmarks/reproductions.md compares epoch 20.
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 20
  gradient_clip_val: 10
  log_every_n_steps: 1500
  num_sanity_val_steps: 0
  strategy:
    class_path: lightning_fed.FedAvgStrategy
    init_args:
      num_clients: 5
      clients_per_step: 5
      local_steps: 1
      rounds_per_epoch: pass
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: yan_allreduce, flush_logs_every_n_steps: 1}
  callbacks:
    - class_path: lightning_fed.callbacks.RoundProgressBar
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: lenet, lr: 0.01}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    validate_on: test
    num_clients: 5
    batch_size: 8
    partitioner:
      class_path: lightning_fed.partition.ClassesPerClient
      init_args:
        classes: [[0, 9], [1, 8], [2, 7], [3, 6], [4, 5]]
