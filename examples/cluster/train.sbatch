#!/bin/bash
# Usage: sbatch [--nodes=N] [--gpus-per-node=G] train.sbatch train.py [arguments]
#SBATCH --job-name=papilio
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
set -eu

# srun passes the environment to all nodes.
PAPILIO_SECRET=$(python -c 'import secrets; print(secrets.token_hex(32))')
export PAPILIO_SECRET

# The launcher restarts failed ranks, and this loop restarts a launcher that was killed.
run_node() {
  trap : TERM  # outlives scancel's SIGTERM, so that the ranks get their grace period
  for _ in 1 2 3; do
    papilio run --nproc-per-node "${NPROC_PER_NODE:-gpu}" --max-restarts 3 --grace 25 "$@"
    status=$?
    [ "$status" -eq 137 ] || break
  done
  return "$status"
}
export -f run_node

# These flags keep the other nodes running when a node or its task fails.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --export=ALL bash -c 'run_node "$@"' bash "$@"
