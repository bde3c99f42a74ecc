# FedAvg of LoRA adapters: 50 rounds of 10 local steps. Only the adapters are sent.
seed_everything: 0
trainer:
  default_root_dir: runs/distilgpt2_lora
  devices: 1
  max_steps: 500
  log_every_n_steps: 10
  strategy:
    class_path: lightning_fed.FedAvgStrategy
    init_args: {num_clients: 4, local_steps: 10, rounds_per_epoch: 10, weighting: uniform, save_client_models: false}
model:
  name: distilbert/distilgpt2
  warmup_steps: 20
data:
  root: data/texts  # one *.txt file per client
  batch_size: 8
