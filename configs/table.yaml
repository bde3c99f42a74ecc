# FedAvg on your own table, with one client for each value of a column:
#   lightning-fed fit --config table.yaml --data.train patients.csv --data.client_column site --model.target outcome
seed_everything: 0
trainer:
  max_epochs: 30
  devices: 1
  log_every_n_steps: 1
  num_sanity_val_steps: 0
  gradient_clip_val: 5.0
  strategy:
    class_path: lightning_fed.FedAvgStrategy
    init_args:
      # One step a round, with momentum kept, follows pooled training. With more, unlike sites drift apart.
      local_steps: 1
      rounds_per_epoch: 5
      optimizer_state: keep
  logger: {class_path: lightning.pytorch.loggers.CSVLogger, init_args: {save_dir: runs, name: table}}
  callbacks:
    - class_path: lightning_fed.callbacks.RoundProgressBar
    - class_path: lightning_fed.callbacks.FederationMonitor
    - class_path: lightning_fed.callbacks.TableMonitor
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {save_last: true}
model:
  class_path: lightning_fed.modules.TabularModel
  init_args: {optimizer: momentum, lr: 0.05, weight_decay: 0.003}
data:
  class_path: lightning_fed.data.ClientDataModule
  init_args:
    batch_size: 512
    client_eval_split: 0.2  # set it to 0 if you pass --data.val
