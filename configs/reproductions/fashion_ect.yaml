# A reduced version of easy consistency tuning (Geng et al. 2024): fashion_teacher.yaml becomes a generator of one or two
# steps in 10,000 updates, or about 25 CPU minutes.
# Run it from a checkout: python -m benchmarks.diffusion.fashion_mnist --stages teacher ect evaluate
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 20
  limit_train_batches: 500 # a checkpoint every minute or two
  limit_val_batches: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs/fashion, name: ect}
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/fashion, filename: ect, enable_version_counter: false, save_on_train_epoch_end: true}
model:
  class_path: lightning_fed.modules.ConsistencyTraining
  init_args:
    network: runs/fashion/teacher.ckpt
    parametrisation: edm
    # Two stages suit a short run. The mean is the teacher's, in place of the paper's -1.1.
    pairs: {name: easy, q: 4, stages: 2, mean: -0.4, std: 2.0}
    huber_c: 0
    lr: 0.0003
    betas: [0.9, 0.99]
    ema_decay: 0.998
    sampling_sigmas: [1.15] # the paper's 0.821, scaled with sigma_data
data:
  class_path: benchmarks.diffusion.fashion_mnist.UnshuffledImages
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    num_clients: 1
    val_fraction: 0.0
    batch_size: 32
    pixels: symmetric
