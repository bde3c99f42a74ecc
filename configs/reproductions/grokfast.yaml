# Grokfast (Lee et al. 2024): a transformer learns a * b mod 97 from half of all pairs, in about two CPU minutes.
# Network, optimizer and filter are those of the authors' code, which leaves out the 97 pairs with b = 0.
# Their baseline: --trainer.callbacks null --model.weight_decay 0
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 1
  max_epochs: 200 # of ten steps
  check_val_every_n_epoch: 5
  log_every_n_steps: 10
  num_sanity_val_steps: 0
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: grokfast}
  callbacks:
    - class_path: lightning_fed.callbacks.Grokfast
      init_args: {filter: ema, alpha: 0.98, lamb: 2.0}
model:
  class_path: lightning_fed.modules.ModularClassifier
  init_args: {p: 97, network: transformer, embedding_size: 128, hidden_size: 512, weight_decay: 0.005, warmup_steps: 10}
data:
  class_path: lightning_fed.data.ModularArithmeticDataModule
  init_args: {p: 97, operation: multiply, batch_size: 512}
