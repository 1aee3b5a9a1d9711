"""Trains with torchtitan's own Trainer in one process, on the batches that have counted.

    replay.py RECIPE

It reads the data-parallel ranks of each step from ``counted.json``, and writes ``replay.pt``.
"""

import itertools
import json
import pathlib
import sys
from unittest import mock

import torch
import torch.distributed as dist

from tests.compatibility.frameworks.titan import recipes

counted = json.loads(pathlib.Path("counted.json").read_text())
readers = len(counted[0])
recipe = getattr(recipes, sys.argv[1])()
batches_per_step = recipe.parallelism.num_pp_microbatches
if recipe.training.num_tokens_per_train_step > 0:
    batches_per_step = recipe.training.num_tokens_per_train_step // recipes.TOKENS // readers

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
config = recipes.debug_model()
trainer = config.build()
trainer.metrics_processor.log = mock.Mock()
state = recipes.state_of(trainer)
for path in pathlib.Path().glob("first.*.pt"):
    for name, tensor in torch.load(path).items():
        state[name].detach().to_local().copy_(tensor)

loaders = [
    config.dataloader.build(
        dp_world_size=readers,
        dp_rank=reader,
        tokenizer=trainer.tokenizer,
        max_context_length=recipes.TOKENS,
        num_tokens_per_microbatch=recipes.TOKENS,
    )
    for reader in range(readers)
]
norms = {}
for step, present in enumerate(counted):
    read = [list(itertools.islice(loader, batches_per_step)) for loader in loaders]
    if batches := [batch for reader in present for batch in read[reader]]:
        trainer.gradient_accumulation_steps = len(batches)
        trainer.train_step(iter(batches))
        norms[step] = trainer.metrics_processor.log.call_args.args[3]
    else:  # the schedule and the EMA also advance in a discarded step
        trainer.engine.optim.zero_grad()
        trainer.engine.optim_step()
torch.save({"state": recipes.copy_of(state), "norms": norms}, "replay.pt")
for loader in (*loaders, trainer):
    loader.close()
