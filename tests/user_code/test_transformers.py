"""A language model of `transformers`, and `peft`'s adapters on it."""

from __future__ import annotations

import peft
import pytest
import transformers
from clients_apart import assert_apart
from module_zoo import Net
from torch import Tensor

pytestmark = pytest.mark.integration


class Sentences(Net):
    """Has dropout, layers by name, and outputs that are no tensors."""

    def __init__(self) -> None:
        super().__init__()
        sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
        self.net = transformers.BertForSequenceClassification(
            transformers.BertConfig(vocab_size=32, max_position_embeddings=8, num_labels=1, **sizes)
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.net(input_ids=(5 * x).long().clamp(-15, 15) + 15).logits


class Adapted(Sentences):
    def __init__(self) -> None:
        super().__init__()
        config = peft.LoraConfig(target_modules=["query", "value"], r=2, modules_to_save=["classifier"])
        self.net = peft.get_peft_model(self.net, config)


@pytest.mark.parametrize("module", [Sentences, Adapted])
def test_a_client_is_itself_whoever_is_on_its_rank(module: type[Net]) -> None:
    assert_apart(module)
