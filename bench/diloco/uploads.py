"""What a validator receives from an audited miner, for measurements that have no miners."""

import torch

from papilio._diloco.model.coding import Coding, Encoder
from papilio._diloco.model.weights import OuterWeights


def received(values: torch.Tensor, codec: str) -> torch.Tensor:
    coding = Coding(len(values), "float32", codec)
    encoder = Encoder(coding, feeds_back=False)
    result = torch.empty_like(values)
    for place in coding.places:
        coding.format.decode(encoder.encode(place, values[place].numpy()), result[place].numpy())
    return result


def send_like_a_miner(weights: OuterWeights, codec: str) -> None:
    """Makes a validator contribute its coded progress, and continue from that."""
    stage = weights.stage
    begin_round = weights.begin_round

    def stage_coded() -> None:
        stage()
        begin_round()
        weights.buffer.copy_(received(weights.buffer, codec))
        weights.reset(trains=True, of_buffer=weights.coding(codec).cosine)

    def begin_with_coded() -> float:
        begin_round()
        return float(weights.buffer.norm())

    vars(weights).update(stage=stage_coded, begin_round=begin_with_coded)
