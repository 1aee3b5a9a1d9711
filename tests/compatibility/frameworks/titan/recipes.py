"""torchtitan's debug model in the layouts of the test, with data in the working directory."""

import dataclasses

from torch.distributed.fsdp import FSDPModule
from torch.nn.functional import scaled_dot_product_attention

from tests.compatibility.frameworks.titan import on_cpu  # noqa: F401

# isort: split
from torchtitan.components import data
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.optim import EMA
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import InnerAttention
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

TOKENS = 32  # in a microbatch


class CausalAttention(InnerAttention):
    """torchtitan's own attention kernels have no backward pass on the CPU."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, *, scale, **_):  # the sharding refers to these names
        heads_first = (tensor.transpose(0, 1) for tensor in (q_THK, k_THK, v_THV))
        output = scaled_dot_product_attention(*heads_first, is_causal=True, scale=scale)
        return output.transpose(0, 1)


def debug_model(**degrees):
    config = llama3_debugmodel(TOKENS, parallelism=ParallelismConfig(**degrees))
    for layer in config.model.layers:
        sharding = layer.attention.inner_attention.sharding_config
        layer.attention.inner_attention = CausalAttention.Config(sharding_config=sharding)
    config.model.local_compile_regions = []
    config.hf_assets_path = "."
    text = data.SingleDatasetConfig(
        source=data.IndexedJsonlSource.Config(patterns=("text.jsonl",)),
        processor=TextProcessor.Config(),
    )
    config.dataloader = data.GrainDataLoader.Config(
        dataset=data.FirstFitPackingConfig(dataset=text)
    )
    config.training.num_tokens_per_microbatch_per_dp_rank = TOKENS
    config.training.mixed_precision_param = "float32"
    config.optim.optimizer.optimizers[0].eps = 1e-5  # the default magnifies rounding errors
    config.optim.ema = EMA.Config(decays=[0.8])
    return config


def default():
    return debug_model()


def sharded():
    """For torchtitan's own script, in which FSDP would ask Gloo for the missing PREMUL_SUM."""
    original = FSDPModule.set_gradient_divide_factor

    def set_factor(unit, factor):
        original(unit, factor)
        unit.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = set_factor
    return debug_model()


def sharded_tensor():
    return debug_model(
        data_parallel_replicate_degree=2, data_parallel_shard_degree=2, tensor_parallel_degree=2
    )


def pipeline():
    return debug_model(
        data_parallel_replicate_degree=2, pipeline_parallel_degree=2, num_pp_microbatches=2
    )


def interleaved():
    """Each rank has two stages, and accumulates two passes of the pipeline."""
    config = pipeline()
    config.parallelism.pipeline_parallel_schedule = "Interleaved1F1B"
    config.training.num_tokens_per_train_step = 8 * TOKENS
    return config


def state_of(trainer):
    """The parameters and their EMA by name. The tensors are the trainer's own."""
    state = {}
    for part in trainer.engine.model_parts:
        state |= dict(part.named_parameters())
    averages = trainer.engine.optim.ema.state_dict()
    return state | {name: value for name, value in averages.items() if getattr(value, "ndim", 0)}


def copy_of(state):
    """A collective of the replica."""
    return {name: tensor.full_tensor().detach().clone() for name, tensor in state.items()}
