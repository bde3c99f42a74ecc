# A reduced version of class-conditional EDM (Karras et al. 2022) on Fashion-MNIST, for about 30 CPU minutes.
# The U-Net has 0.27 million parameters and sees each 28 x 28 image as four channels of 14 x 14.
# Run it from a checkout: python -m benchmarks.diffusion.fashion_mnist --stages teacher
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 28
  limit_train_batches: 500 # a checkpoint every minute or two
  limit_val_batches: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs/fashion, name: teacher}
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/fashion, filename: teacher, enable_version_counter: false, save_on_train_epoch_end: true}
model:
  class_path: lightning_fed.modules.DiffusionTraining
  init_args:
    network:
      _class_name: UNet2DModel
      _fourier_scale: 0.5
      sample_size: 14
      in_channels: 4
      out_channels: 4
      layers_per_block: 1
      block_out_channels: [32, 32]
      down_block_types: [DownBlock2D, DownBlock2D]
      up_block_types: [UpBlock2D, UpBlock2D]
      norm_num_groups: 8
      attention_head_dim: 16
      num_class_embeds: 10
    sigma_data: 0.7
    sigma_max: 40.0
    noise: {name: lognormal, mean: -0.4, std: 1.4} # EDM's (-1.2, 1.2) rarely visits the levels that decide the outline
    lr: 0.002
    betas: [0.9, 0.99]
    warmup_steps: 100
    ema_decay: 0.999
data:
  class_path: benchmarks.diffusion.fashion_mnist.UnshuffledImages
  init_args:
    name: fashion-mnist
    root: /usr/share/datasets/fashion-mnist # Debian's dataset-fashion-mnist; or any folder, with download: true
    num_clients: 1
    val_fraction: 0.0
    batch_size: 32
    pixels: symmetric
