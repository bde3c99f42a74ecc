# FedAvg on one table per site. Every site runs this with its own file, and the same columns.yaml:
#   lightning-fed columns patients.csv --target outcome   # at one site; review the file, and share it
#   lightning-fed launch --roster roster.yaml --identity north -- \
#       lightning-fed fit --config table_sites.yaml --config columns.yaml --data.train patients.csv --ckpt_path last
seed_everything: 0
trainer:
  default_root_dir: runs/sites
  max_epochs: 30
  accelerator: cpu
  devices: 1
  logger: false  # only one site would write to it; each has its own metrics file
  num_sanity_val_steps: 0
  gradient_clip_val: 5.0
  strategy:
    class_path: lightning_fed.FedAvgStrategy
    init_args:
      data: own
      start_timeout: 600
      # As in table.yaml.
      local_steps: 1
      rounds_per_epoch: 5
      optimizer_state: keep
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
    num_clients: 1
    batch_size: 512
    client_eval_split: 0.2  # set it to 0 if you pass --data.val
