# Yan et al. (ICML 2023) on Fashion-MNIST: the all-reduce baseline, as one process with the five clients' total batch.
# The published runs have 100 epochs; docs/benchmarks/reproductions.md compares epoch 20.
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 20
  gradient_clip_val: 10
  log_every_n_steps: 1500
  num_sanity_val_steps: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: yan_allreduce, flush_logs_every_n_steps: 1}
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: lenet, lr: 0.01}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    validate_on: test
    num_clients: 1
    batch_size: 40
