"""What a validator receives from an audited miner, for measurements that have no miners."""

import torch

from papilio._diloco.model.coding import Coding, Encoder


def received(values: torch.Tensor, codec: str) -> torch.Tensor:
    coding = Coding(len(values), "float32", codec)
    encoder = Encoder(coding, feeds_back=False)
    result = torch.empty_like(values)
    for place in coding.places:
        coding.format.decode(encoder.encode(place, values[place].numpy()), result[place].numpy())
    return result
