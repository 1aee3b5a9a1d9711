"""Fine-tunes distilgpt2 with the Trainer of transformers on several machines, with DiLoCo.

    pip install transformers accelerate
    papilio run --start examples/finetune_trainer.py runs/gpt2
    papilio run --join anna.invite examples/finetune_trainer.py runs/gpt2

Apart from the callback, this is a script for a single machine. A machine with several GPUs shards
the model. The same commands resume the job. The model learns from Python's built-in help.
"""

import argparse
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from papilio.integrations.transformers import DiLoCoCallback

LENGTH, HELD_OUT = 32, 16  # tokens per sample, and samples


def load_samples(model: str) -> list[dict[str, torch.Tensor]]:
    text = " ".join(topics["specialnames"].split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids)
    rows = tokens.unfold(0, LENGTH, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return [{"input_ids": row, "labels": row} for row in rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("output_dir")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    args = parser.parse_args()
    samples = load_samples(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model)
    model.get_input_embeddings().requires_grad_(False)  # halves the memory and the traffic
    arguments = TrainingArguments(
        args.output_dir,
        num_train_epochs=1,
        per_device_train_batch_size=4,
        logging_steps=5,
        eval_strategy="steps",
        eval_steps=20,
        save_steps=20,
        save_total_limit=1,
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=samples[HELD_OUT:],
        eval_dataset=samples[:HELD_OUT],
        callbacks=[DiLoCoCallback(every=4, shard=True)],
    )
    trainer.train()
    trainer.save_model()
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.4f}")


if __name__ == "__main__":
    main()
