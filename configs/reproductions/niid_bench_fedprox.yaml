# NIID-Bench (Li et al. 2022) on Fashion-MNIST, Dirichlet 0.5: FedProx. Published is the best round's val/acc.
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 50
  log_every_n_steps: 1000
  num_sanity_val_steps: 0
  strategy:
    class_path: lightning_fed.FedAvgStrategy
    init_args: {num_clients: 10, local_epochs: 10, mu: 0.01, save_client_models: false}
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: niid_bench_fedprox, flush_logs_every_n_steps: 1}
  callbacks:
    - class_path: lightning_fed.callbacks.RoundProgressBar
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: lenet, lr: 0.01, momentum: 0.9, weight_decay: 1.0e-5}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    pixels: unit
    validate_on: test
    num_clients: 10
    batch_size: 64
    partitioner:
      class_path: lightning_fed.partition.Dirichlet
      init_args: {alpha: 0.5, min_samples: 10, capped: true}
