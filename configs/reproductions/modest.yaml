# A reduced version of MoDeST's experiment in the Plexus code: 1,000 nodes with IID data, samples of 13, of which 80 %
# are awaited, and five steps of 20 images with momentum 0.9.
# Differences: Fashion-MNIST for CIFAR-10, an MLP for GN-LeNet, 300 rounds at a higher learning rate, and log-normal
# speeds for device traces.
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 60
  log_every_n_steps: 5
  num_sanity_val_steps: 0
  strategy:
    class_path: lightning_fed.MoDeSTStrategy
    init_args:
      num_clients: 1000
      sample_size: 13
      success_fraction: 0.8
      success_rounding: down
      local_steps: 5
      rounds_per_epoch: 5
      clients_per_step: 13
      save_client_models: false
      clock:
        class_path: lightning_fed.VirtualClock
        init_args:
          seconds_per_step:
            class_path: lightning_fed.LogNormal
            init_args: {median: 0.5, sigma: 0.5}
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: modest}
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: mlp, image_size: 28, lr: 0.05, momentum: 0.9}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    validate_on: test
    num_clients: 1000
    batch_size: 20
