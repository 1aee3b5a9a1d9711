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

# The launcher restarts failed ranks, and this loop restarts a launcher that was killed. SLURM may
# signal only this shell, which therefore passes the signals on.
run_node() {
  local launcher= stopping= interrupted= status
  trap 'stopping=1 interrupted=1; kill -TERM $launcher' TERM INT
  trap 'interrupted=1; kill -USR1 $launcher' USR1
  trap 'interrupted=1; kill -USR2 $launcher' USR2
  for _ in 1 2 3; do
    papilio run --nproc-per-node "${NPROC_PER_NODE:-gpu}" --max-restarts 3 --grace 25 "$@" &
    launcher=$! interrupted=1
    while [ -n "$interrupted" ]; do  # a signal ends `wait` early
      interrupted=
      wait "$launcher"
      status=$?
    done
    [ "$status" -eq 137 ] && [ -z "$stopping" ] || break
  done
  return "$status"
}
export -f run_node

# These flags keep the other nodes running when a node or its task fails.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --export=ALL bash -c 'run_node "$@"' bash "$@"
