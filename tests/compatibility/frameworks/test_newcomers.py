"""The optimizers of other libraries start from the mean second moment under DiLoCo."""

import functools

import bitsandbytes as bnb
import pytest
import torch
import torchao.optim
from diloco_scripts import rare_weights_move_by
from transformers.optimization import Adafactor

from papilio._diloco.model import second_moments

pytestmark = pytest.mark.nightly

KINDS = {
    "bnb Adam": bnb.optim.AdamW32bit,
    "bnb 8-bit Adam": bnb.optim.AdamW8bit,
    "bnb RMSprop": bnb.optim.RMSprop32bit,
    "torchao 8-bit Adam": torchao.optim.AdamW8bit,
    "torchao 4-bit Adam": torchao.optim.AdamW4bit,
    "Adafactor": functools.partial(Adafactor, relative_step=False, scale_parameter=False),
}


@pytest.mark.parametrize("name", KINDS)
def test_a_newcomer_hardly_moves_the_weights_with_small_gradients(name):
    with torch.compiler.set_stance("force_eager"):
        assert rare_weights_move_by(KINDS[name], is_newcomer=False) > 0.5
        assert rare_weights_move_by(KINDS[name], is_newcomer=True) < 0.02


def test_the_addition_to_8_bit_moments_matches_the_decoding_of_bitsandbytes(monkeypatch):
    monkeypatch.setattr(second_moments, "_BLOCKS_AT_ONCE", 7)
    weights = torch.nn.Parameter(torch.zeros(5000))  # the last block is incomplete
    optimizer = bnb.optim.Adam8bit([weights])
    weights.grad = torch.linspace(0, 3, 5000)
    optimizer.step()
    state = optimizer.state[weights]

    def decoded():
        return bnb.functional.dequantize_blockwise(
            state["state2"], absmax=state["absmax2"], code=state["qmap2"], blocksize=256
        )

    before = decoded()
    (moments,) = second_moments.second_moments(optimizer)
    torch.testing.assert_close(moments.mean(), before.mean())
    moments.add(before.mean())
    torch.testing.assert_close(decoded(), before + before.mean(), rtol=0.01, atol=0)
