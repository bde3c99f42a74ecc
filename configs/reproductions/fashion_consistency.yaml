# A reduced version of improved consistency training (Song and Dhariwal 2024) on Fashion-MNIST, class-conditional and
# from scratch, for about 25 CPU minutes. The U-Net is that of fashion_teacher.yaml with a smoother time embedding.
# Run it from a checkout: python -m benchmarks.diffusion.fashion_mnist --stages consistency
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 16
  limit_train_batches: 500 # a checkpoint every minute or two
  limit_val_batches: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs/fashion, name: consistency}
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/fashion, filename: consistency, enable_version_counter: false, save_on_train_epoch_end: true}
model:
  class_path: lightning_fed.modules.ConsistencyTraining
  init_args:
    network:
      _class_name: UNet2DModel
      _fourier_scale: 0.2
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
    parametrisation: edm
    # With the paper's 80 and 1,280 intervals, a short run hardly trains where sampling starts.
    sigma_max: 20.0
    pairs: {name: doubling, smallest: 10, largest: 80}
    total_steps: 6000 # the last 2,000 updates keep the finest pairs
    lr: 0.0015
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
