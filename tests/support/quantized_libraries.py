"""Models and optimizers of bitsandbytes, torchao and peft, for quantized.py."""

import bitsandbytes as bnb
import peft
import torch
import torchao.optim
from quantized import around
from torch import nn
from torchao.quantization import Int8WeightOnlyConfig, quantize_

SIZE = 512  # the optimizers quantize only tensors of at least 4096 elements


def _job(base, optimizer=torch.optim.AdamW):
    torch.compile = lambda function, **_: function  # torchao's optimizers compile for minutes
    model, trained = around(base, SIZE)
    return model, optimizer(trained, lr=1e-3)


def _linear_4bit(double):
    options = {"compress_statistics": double, "quant_type": "nf4", "compute_dtype": torch.float32}
    return bnb.nn.Linear4bit(SIZE, SIZE, **options).to("cpu")


def nf4_and_bnb_adam():
    return _job(_linear_4bit(double=False), bnb.optim.AdamW8bit)


def int8_and_torchao_adam_4bit():
    base = bnb.nn.Linear8bitLt(SIZE, SIZE, has_fp16_weights=False).to("cpu")
    return _job(base, torchao.optim.AdamW4bit)


def torchao_base_and_adam_8bit():
    base = nn.Sequential(nn.Linear(SIZE, SIZE))
    quantize_(base, Int8WeightOnlyConfig())
    return _job(base, torchao.optim.AdamW8bit)


def _adapted(base, in_4bit):
    model = around(base, SIZE)[0]
    model.is_loaded_in_4bit = in_4bit
    model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["1"], modules_to_save=["2"]))
    return model, torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)


def lora():
    return _adapted(nn.Linear(SIZE, SIZE), in_4bit=False)


def qlora_with_double_quantization():
    return _adapted(_linear_4bit(double=True), in_4bit=True)
