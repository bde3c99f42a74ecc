"""Datasets and data modules partitioned across clients."""

from typing import TYPE_CHECKING

from lightning_fed._lazy import export_lazily

if TYPE_CHECKING:
    from lightning_fed.data.client_data_module import ClientDataModule as ClientDataModule
    from lightning_fed.data.client_data_module import Splits as Splits
    from lightning_fed.data.client_loaders import ClientLoaders as ClientLoaders
    from lightning_fed.data.digits import DigitsDataModule as DigitsDataModule
    from lightning_fed.data.federated_dataset import FederatedDataset as FederatedDataset
    from lightning_fed.data.gaussian_mixture import GaussianMixtureDataModule as GaussianMixtureDataModule
    from lightning_fed.data.image_folder import ImageFolderDataModule as ImageFolderDataModule
    from lightning_fed.data.label_flip import LabelFlip as LabelFlip
    from lightning_fed.data.labels import labels_of as labels_of
    from lightning_fed.data.mnist5k import MNIST5kDataModule as MNIST5kDataModule
    from lightning_fed.data.modular_arithmetic import ModularArithmeticDataModule as ModularArithmeticDataModule
    from lightning_fed.data.shifts import ConceptShift as ConceptShift
    from lightning_fed.data.shifts import RotatedDomains as RotatedDomains
    from lightning_fed.data.temperature_sampler import TemperatureSampler as TemperatureSampler
    from lightning_fed.data.tensor_file import TensorFileDataModule as TensorFileDataModule
    from lightning_fed.data.tensor_file import TensorSamples as TensorSamples
    from lightning_fed.data.text import TextDataModule as TextDataModule
    from lightning_fed.data.vision import VisionDataModule as VisionDataModule

export_lazily(__name__)
