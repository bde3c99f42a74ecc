"""A timm model, trained with SCAFFOLD by five clients with label skew.

python examples/timm_network.py
"""

from lightning.pytorch import Trainer

from lightning_fed import ScaffoldStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

if __name__ == "__main__":
    trainer = Trainer(
        strategy=ScaffoldStrategy(num_clients=5),  # without this line it is plain Lightning
        max_epochs=10,
        accelerator="cpu",
        devices=1,
    )
    # BatchNorm needs more than one sample, so drop each client's last incomplete batch.
    data = DigitsDataModule(num_clients=5, batch_size=16, drop_last=True)
    module = ImageClassifier("resnet10t", lr=0.05)
    trainer.fit(module, data)
    trainer.test(module, data)
