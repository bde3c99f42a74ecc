# A reduced version of f-distill (Xu, Nie and Vahdat 2025): a one-step student of fashion_teacher.yaml, for about 25 CPU
# minutes.
# Run it from a checkout: python -m benchmarks.diffusion.fashion_mnist --stages f_distill
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 13
  limit_train_batches: 500 # a checkpoint every minute or two
  limit_val_batches: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs/fashion, name: f_distill}
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/fashion, filename: f_distill, enable_version_counter: false, save_on_train_epoch_end: true}
model:
  class_path: lightning_fed.modules.FDistill
  init_args:
    teacher: runs/fashion/teacher.ckpt
    divergence: jensen_shannon # the forward KL's weights vary too much for batches of 32
    ratio: {bins: 4, rate: 0.5}
    student_sigma: 4.0 # a low start, as in SiD: at sigma_max the first samples would all be near their class mean
    noise: {name: karras, low: 0.1, high: 0.9}
    student_every: 5
    optimizers: {lr: 0.0002, fake_lr: 0.0005, discriminator_lr: 0.0005, betas: [0.5, 0.99]}
    ema_decay: 0.98
data:
  class_path: benchmarks.diffusion.fashion_mnist.UnshuffledImages
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    num_clients: 1
    val_fraction: 0.0
    batch_size: 32
    pixels: symmetric
