# Fine-tunes an ImageNet ResNet-18 with DFedSAM on a ring of eight clients.
seed_everything: 0
trainer:
  default_root_dir: runs/resnet18_dfedsam
  devices: 1
  max_epochs: 20
  strategy:
    class_path: lightning_fed.DFedSAMStrategy
    init_args: {topology: ring, rho: 0.05}
model:
  class_path: lightning_fed.modules.ImageClassifier
  init_args: {model: resnet18.a1_in1k, pretrained: true, in_channels: 3, num_classes: 10, lr: 0.05}
data:
  class_path: lightning_fed.data.ImageFolderDataModule
  init_args:
    root: data/images  # train/<class>/ and val/<class>/
    image_size: 224
    num_clients: 8
    batch_size: 32
    drop_last: true
