"""Plain Lightning without a federation, with SAM and a sharpness monitor.

python examples/callbacks_alone.py
"""

from lightning.pytorch import Trainer

from lightning_fed.callbacks import SharpnessAware, SharpnessMonitor
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

if __name__ == "__main__":
    trainer = Trainer(
        callbacks=[SharpnessAware(rho=0.05), SharpnessMonitor(every_n_epochs=5)],  # without this line it is plain SGD
        max_epochs=10,
        accelerator="cpu",
        devices=1,
    )
    trainer.fit(ImageClassifier(lr=0.2), DigitsDataModule(num_clients=1))
    print({name: round(float(value), 3) for name, value in trainer.callback_metrics.items()})
