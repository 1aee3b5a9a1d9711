"""Runs torchrun so that it forks its ranks from the test bed's server, as `papilio run` does."""

from torch.distributed import run
from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

from bench.bed import forked

if __name__ == "__main__":
    subprocess_handler.Popen = forked.Popen  # It was imported before the bed replaced Popen.
    run.main()
