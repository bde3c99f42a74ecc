"""LoRA adapters on a vision transformer: five clients train and send only the adapters.

python examples/lora.py
"""

import timm
from lightning.pytorch import Trainer
from peft import LoraConfig, get_peft_model

from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

if __name__ == "__main__":
    # Random weights, so that nothing is downloaded; use pretrained=True for real fine-tuning.
    network = timm.create_model("vit_tiny_patch16_224", img_size=8, patch_size=2, in_chans=1, num_classes=10)
    adapted = get_peft_model(network, LoraConfig(r=4, target_modules=["qkv"], modules_to_save=["head"]))
    strategy = FedAvgStrategy(num_clients=5, save_client_models=False)
    trainer = Trainer(
        strategy=strategy,  # without this line it is plain Lightning
        max_epochs=5,
        accelerator="cpu",
        devices=1,
    )
    trainer.fit(ImageClassifier(adapted, optimizer="adamw", lr=1e-3), DigitsDataModule(num_clients=5))
    print(f"{strategy.exchange.total_bytes:,} bytes sent")
