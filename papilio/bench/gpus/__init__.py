"""The measurements of ``papilio doctor --gpus``: collectives and training steps beside NCCL."""
