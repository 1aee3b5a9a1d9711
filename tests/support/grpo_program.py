"""Trains a tiny model with TRL's GRPOTrainer and a callback."""

import datasets
import pyarrow
import tokenizers
import transformers
import trl

from papilio.integrations.transformers import DiLoCoCallback, PapilioCallback


def train(folder, diloco, **arguments):
    """Returns all advantages. The reward depends only on the prompt, so each correct one is 0."""
    advantages = []

    class Trainer(trl.GRPOTrainer):
        def _generate_and_score_completions(self, inputs):
            scored = super()._generate_and_score_completions(inputs)
            advantages.extend(scored["advantages"].tolist())
            return scored

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0, "end": 1, "a": 2}, "pad"))
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="pad", eos_token="end"
    )
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=3, num_hidden_layers=1, eos_token_id=1, **sizes)
    table = pyarrow.table({"prompt": ["a"] * 64, "number": list(range(64))})
    settings = trl.GRPOConfig(
        folder,
        per_device_train_batch_size=4,
        max_completion_length=2,
        max_steps=4,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **arguments,
    )
    Trainer(
        transformers.LlamaForCausalLM(config),
        lambda number, **_: list(map(float, number)),
        settings,
        datasets.Dataset(table, fingerprint="prompts"),
        processing_class=tokenizer,
        callbacks=[DiLoCoCallback(every=2) if diloco else PapilioCallback()],
    ).train()
    return advantages
