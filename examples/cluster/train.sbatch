#!/bin/bash
# Usage: sbatch [--nodes=N] [--gpus-per-node=G] train.sbatch train.py [arguments]
#SBATCH --job-name=papilio
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=URG@300
set -eu

# Five minutes before the time limit, the job saves and returns to the queue. SIGURG announces that,
# because the other processes of the job ignore it.
export OUT_OF_TIME=200

# srun passes the environment to all nodes.
PAPILIO_SECRET=$(python -c 'import secrets; print(secrets.token_hex(32))')
export PAPILIO_SECRET

# The launcher restarts failed ranks, and this loop restarts a launcher that was killed. SLURM may
# signal only this shell, which therefore passes the signals on.
run_node() {
  local launcher= stopping= interrupted= expiring= status
  trap 'stopping=1 interrupted=1; kill -TERM $launcher' TERM INT
  trap 'expiring=1 stopping=1 interrupted=1; kill -TERM $launcher' URG
  trap 'interrupted=1; kill -USR1 $launcher' USR1
  trap 'interrupted=1; kill -USR2 $launcher' USR2
  for _ in 1 2 3; do
    papilio run --nproc-per-node "${NPROC_PER_NODE:-gpu}" --max-restarts 3 \
      --spare-nodes "${SPARE_NODES:-0}" "$@" &
    launcher=$! interrupted=1
    while [ -n "$interrupted" ]; do  # a signal ends `wait` early
      interrupted=
      wait "$launcher"
      status=$?
    done
    [ "$status" -eq 137 ] && [ -z "$stopping" ] || break
  done
  [ -n "$expiring" ] && [ "$status" -ne 0 ] && return "$OUT_OF_TIME"
  return "$status"
}
export -f run_node

trap : TERM  # the job ends with this shell, so it waits for the save
status=0
# These flags keep the other nodes running when a node or its task fails.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --export=ALL bash -c 'run_node "$@"' bash "$@" ||
  status=$?
if [ "$status" -eq "$OUT_OF_TIME" ] && [ "${SLURM_RESTART_COUNT:-0}" -lt "${REQUEUES:-20}" ]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
