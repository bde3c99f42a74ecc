"""Train a one-step generator on a folder of images and sample from it with diffusers.

python examples/own_images.py FOLDER    # the images are in FOLDER/train/<class>/
"""

import sys

from diffusers import DiffusionPipeline
from lightning.pytorch import Trainer

from lightning_fed.data import ImageFolderDataModule
from lightning_fed.modules import ConsistencyTraining

NETWORK = {
    "_class_name": "UNet2DModel",
    "sample_size": 32,
    "block_out_channels": [64, 128, 128],
    "down_block_types": ["DownBlock2D", "AttnDownBlock2D", "DownBlock2D"],
    "up_block_types": ["UpBlock2D", "AttnUpBlock2D", "UpBlock2D"],
}

if __name__ == "__main__":
    data = ImageFolderDataModule(sys.argv[1], image_size=32, batch_size=64)
    generator = ConsistencyTraining(NETWORK)
    trainer = Trainer(max_epochs=1000)  # with strategy=FedAvgStrategy(num_clients=...) clients keep their images
    trainer.fit(generator, data)
    generator.save_pretrained("generator")

    pipeline = DiffusionPipeline.from_pretrained("generator")
    pipeline(num_inference_steps=1).images[0].save("image.png")
