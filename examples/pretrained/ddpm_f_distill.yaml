# Distills a pretrained CIFAR-10 diffusion model into a one-step generator. The discriminator needs real images.
seed_everything: 0
trainer:
  default_root_dir: runs/ddpm_f_distill
  devices: 1
  max_epochs: 100
  num_sanity_val_steps: 0
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/ddpm_f_distill, filename: student, save_on_train_epoch_end: true}
model:
  class_path: lightning_fed.modules.FDistill
  init_args:
    teacher: google/ddpm-cifar10-32
    divergence: forward_kl
    student_every: 5
    gan: {weight: 0.001}
    optimizers: {lr: 0.00001}
data:
  class_path: lightning_fed.data.VisionDataModule
  init_args: {name: cifar10, download: true, num_clients: 1, val_fraction: 0.0, batch_size: 64, drop_last: true, pixels: symmetric}
