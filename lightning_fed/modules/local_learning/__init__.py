"""Networks without backpropagation from end to end: docs/extras/local-learning.md.

``local_learning.py`` is the LightningModule whose blocks each learn from a loss of their own. ``blocks.py`` cuts a
network, ``auxiliary.py`` has the small networks through which blocks see their losses, ``reconstruction.py`` what keeps
them from forgetting. ``forward_gradient.py`` stands alone.
"""

from lightning_fed.modules.local_learning.forward_gradient import ForwardGradient
from lightning_fed.modules.local_learning.local_learning import LocalLearning

__all__ = ["ForwardGradient", "LocalLearning"]
